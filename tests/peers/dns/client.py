"""dnspython, the library that Python programs use for lookups other than plain addresses."""

import sys

import dns.resolver
import dns.reversename


def ask(kind, name):
    resolver = dns.resolver.get_default_resolver()
    if kind == "address":
        return [str(address) for address in resolver.resolve_name(name).addresses()]
    if kind == "srv":
        return [f"{found.port}:{found.target}" for found in resolver.resolve(name, "SRV")]
    if kind == "txt":
        return [b"".join(found.strings).decode() for found in resolver.resolve(name, "TXT")]
    return [str(found.target) for found in resolver.resolve_address(name)]


for question in sys.stdin:
    try:
        print("\t".join(sorted(ask(*question.split()))), flush=True)
    except Exception as error:
        print("!" + type(error).__name__, flush=True)

"""Signs JWTs for logins."""

import base64
import json
from pathlib import Path

from support.processes import run


def signed_jwt(claims):
    """Returns a JWT that is signed with the RSA key in jwt.key."""

    def encode(data):
        return base64.urlsafe_b64encode(data).rstrip(b"=").decode()

    text = ".".join(encode(json.dumps(part).encode()) for part in ({"alg": "RS256", "typ": "JWT"}, claims))
    run("openssl", "dgst", "-sha256", "-sign", "jwt.key", "-out", "jwt.signature", input=text)
    return f"{text}.{encode(Path('jwt.signature').read_bytes())}"

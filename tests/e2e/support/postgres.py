"""What the tests with Patroni share."""

from pathlib import Path

from support.processes import run


def member_settings(name, address):
    """Returns Patroni's settings for one member, and creates its directory `name` for the user `postgres`."""
    home = Path(name).resolve()
    run("install", "-d", "-o", "postgres", home)
    return {
        "name": name,
        "restapi": {"listen": f"{address}:8008", "connect_address": f"{address}:8008"},
        "postgresql": {
            "listen": f"{address}:5432",
            "connect_address": f"{address}:5432",
            "data_dir": f"{home}/data",
            "pgpass": f"{home}/pgpass",
            "bin_dir": str(max(Path("/usr/lib/postgresql").glob("*/bin"))),
            "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
            "parameters": {"unix_socket_directories": str(home)},
            "pg_hba": ["local all all trust", "host all,replication all 127.0.0.0/8 trust"],
        },
    }


def sql(addresses, statement):
    """Runs a statement on the database at the only one of `addresses`."""
    assert len(addresses) == 1, addresses
    return run("psql", "-h", addresses[0], "-U", "postgres", "-XAtc", statement)

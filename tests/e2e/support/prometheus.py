"""A client of the Prometheus that a test has started."""

import json

from support import http


def ask_prometheus(path):
    return json.loads(http.fetch(f"http://127.0.0.1:9090/api/v1/{path}"))["data"]

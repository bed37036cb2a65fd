"""An HTTP client that returns every status instead of raising, and a server for fixed handlers."""

import json
import threading
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from urllib.parse import urlsplit


@dataclass
class Reply:
    """An HTTP response. The status is "timeout" if none has come in time."""

    status: int | str
    text: str
    headers: Mapping

    @property
    def body(self):
        """The value of a JSON response, or the text of any other."""
        is_json = self.headers.get("Content-Type", "").startswith("application/json")
        return json.loads(self.text) if is_json and self.text else self.text

    def json(self):
        """Asserts success. Returns the JSON value, or None if there is no body."""
        assert self.status in (200, 204), self.text
        return json.loads(self.text or "null")


def connect(url, tls=None, seconds=40):
    parts = urlsplit(url)
    if parts.scheme == "https":
        return HTTPSConnection(parts.netloc, timeout=seconds, context=tls)
    return HTTPConnection(parts.netloc, timeout=seconds)


def request(method, url, body=None, headers=None, tls=None, seconds=40, connection=None):
    """Sends one request, on a new connection unless one is given. Sends `body` as JSON unless it is text or bytes."""
    if connection is None:
        with closing(connect(url, tls, seconds)) as new:
            return request(method, url, body, headers, connection=new)
    if not isinstance(body, str | bytes | None):
        body = json.dumps(body)
    if isinstance(body, str):
        body = body.encode()
    target = "/" + url.partition("://")[2].partition("/")[2]
    try:
        connection.request(method, target, body, headers or {})
        response = connection.getresponse()
        return Reply(response.status, response.read().decode(errors="replace"), response.headers)
    except TimeoutError:
        connection.close()
        return Reply("timeout", "", {})
    except (OSError, HTTPException) as error:
        # The next request then opens the connection again.
        connection.close()
        raise OSError(error) from error


def fetch(url):
    """Returns the text at a URL. Fails unless the status is 200."""
    reply = request("GET", url, seconds=20)
    assert reply.status == 200, f"{url}: {reply.text}"
    return reply.text


class Server(ThreadingTCPServer):
    """Serves in the background. `respond` gets the request's handler, and returns the status and the text."""

    allow_reuse_address = True
    daemon_threads = True

    def __init__(self, address, port, respond):
        super().__init__((address, port), _Handler)
        self.respond = respond
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()

    def close(self):
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        status, text = self.server.respond(self)
        self.send_response(status)
        self.send_header("Content-Type", "text/plain")
        self.end_headers()
        self.wfile.write(text.encode())

    def do_PUT(self):
        self.do_GET()

    def log_message(self, *_):
        pass

"""A proxy that records what a client and a node exchange, and can play a later version."""

import json
import threading
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPMessage
from http.server import BaseHTTPRequestHandler, HTTPServer


@dataclass
class Exchange:
    request: dict | None
    status: int
    headers: HTTPMessage
    reply: dict | None


def from_later_version(value):
    """Gives every object a new field, and every code, kind, status and state a new name."""
    if isinstance(value, list):
        return [from_later_version(item) for item in value]
    if not isinstance(value, dict):
        return value
    fields = {name: from_later_version(field) for name, field in value.items()}
    renamed = {name: "later" for name in ["code", "kind", "status", "state"] if isinstance(value.get(name), str)}
    return {**fields, **renamed, "later": {"a": [1.5, None]}}


class Proxy(HTTPServer):
    def __init__(self, node, rewrite):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.node = node
        self.rewrite = rewrite
        self.last_exchange = None
        threading.Thread(target=self.serve_forever, daemon=True).start()


class Handler(BaseHTTPRequestHandler):
    def forward(self):
        request = self.rfile.read(int(self.headers.get("content-length", 0)))
        node = HTTPConnection(self.server.node, timeout=60)
        node.request(self.command, self.path, request, dict(self.headers))
        response = node.getresponse()
        reply = json.loads(response.read() or "null")
        node.close()
        self.server.last_exchange = Exchange(json.loads(request or "null"), response.status, response.headers, reply)

        self.send_response_only(response.status)
        for name, value in response.getheaders():
            if name not in ["content-length", "transfer-encoding"]:
                self.send_header(name, value)
        self.end_headers()
        if reply is not None:
            self.wfile.write(json.dumps(self.server.rewrite(reply)).encode())

    do_GET = do_POST = do_DELETE = forward

"""A webhook with HTTPS, which appends the path and the JSON of each request to a file, as one line of JSON.

Usage: webhook.py ADDRESS PORT CERTIFICATE KEY LOG. The log is created when the webhook listens.
"""

import json
import socket
import ssl
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote

ADDRESS, PORT, CERTIFICATE, KEY, LOG = sys.argv[1:]


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        with open(LOG, "a") as log:
            print(json.dumps({"path": unquote(self.path), **message}), file=log)
        self.send_response(204)
        self.end_headers()


class Server(ThreadingHTTPServer):
    address_family = socket.AF_INET6 if ":" in ADDRESS else socket.AF_INET


context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(CERTIFICATE, KEY)
server = Server((ADDRESS, int(PORT)), Handler)
server.socket = context.wrap_socket(server.socket, server_side=True)
Path(LOG).touch()
server.serve_forever()

"""Clients that stall take limited memory, and keep nobody out. `s3_clients.rs` checks the memory afterwards."""

import contextlib
import os
import resource
import socket
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

from gateway import ENDPOINT, MIB, BucketTest, client, etag_of, s3, send, sign, sign_chunks

URL = urlsplit(ENDPOINT)


def head(method: str, path: str, headers: dict[str, str]) -> bytes:
    lines = [f"{method} {path} HTTP/1.1", f"Host: {URL.netloc}", *(f"{name}: {text}" for name, text in headers.items())]
    return "\r\n".join([*lines, "", ""]).encode()


class Stalled(BucketTest):
    def setUp(self) -> None:
        super().setUp()
        most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
        self.data = os.urandom(24 * MIB)
        self.put("large", self.data, ACL="public-read")

    def stall(self, count: int, sent: bytes) -> list[socket.socket]:
        """Opens connections that send these bytes, as far as the gateway takes them, and then do nothing."""

        def connect(_: int) -> socket.socket:
            connection = socket.socket()
            self.addCleanup(connection.close)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            connection.settimeout(30)
            connection.connect((URL.hostname, URL.port))
            with contextlib.suppress(OSError):
                connection.sendall(sent)
            return connection

        with ThreadPoolExecutor(72) as pool:
            return list(pool.map(connect, range(count)))

    def assert_serves(self, parsed: Sequence[socket.socket] = ()) -> None:
        """The requests on `parsed` rightly take the memory of listings until they are answered."""
        self.assertEqual(send("GET", "/_ready").status, 200)
        patient = client(retries={"total_max_attempts": 5})

        def work(number: int) -> None:
            patient.put_object(**self.at(str(number)), Body=self.data)
            self.assertEqual(etag_of(patient.get_object(**self.at(str(number)))["Body"].read()), etag_of(self.data))
            for connection in parsed:
                connection.settimeout(300)
                with contextlib.suppress(ConnectionResetError):
                    connection.recv(1, socket.MSG_PEEK)
            patient.list_objects_v2(Bucket=self.bucket)

        with ThreadPoolExecutor(8) as pool:
            list(pool.map(work, range(8)))

    def test_connections_without_a_key_keep_nobody_out(self) -> None:
        download = head("GET", f"/{self.bucket}/large", {})
        for connection in self.stall(384, download):
            self.assertIn(b" 200 ", connection.recv(20))
        self.assertEqual(send("GET", f"/{self.bucket}/large").code, "SlowDown")
        form = {"Content-Type": "multipart/form-data; boundary=b", "Content-Length": str(MIB)}
        self.stall(500, b"")
        self.stall(500, head("POST", f"/{self.bucket}", form) + b"--b\r\n" + b"x" * 20_000)
        self.stall(1100, b"GET / HTTP/1.1\r\nFilling: " + b"x" * 60_000)
        self.assert_serves()

    def test_unfinished_requests_with_a_key_leave_room_for_others(self) -> None:
        path = f"/{self.bucket}/unfinished"
        headers, body = sign_chunks(path, [bytes(16 * MIB)])
        self.stall(72, head("PUT", path, headers | {"Content-Length": str(len(body))}) + body[:-100])
        self.stall(150, head("PUT", path, sign("PUT", path, bytes(MIB), {"Content-Length": str(MIB)})) + bytes(MIB - 1))
        self.stall(150, head("GET", f"/{self.bucket}/large", sign("GET", f"/{self.bucket}/large")))
        path, xml = f"/{self.bucket}?delete", b"<Delete>" + b"<Object><Key/></Object>" * 180_000
        deletes = self.stall(30, head("POST", path, sign("POST", path, xml, {"Content-Length": str(len(xml))})) + xml)
        self.stall(600, b"GET / HTTP/1.1\r\nFilling: " + b"x" * 60_000)
        self.assert_serves(deletes)
        self.assertEqual(s3.list_objects_v2(Bucket=self.bucket, Prefix="unfinished")["KeyCount"], 0)

"""What the tests of the S3 gateway share. `end_to_end/s3_clients.rs` starts the gateway and runs them.

The environment describes a gateway of the volume `dev`: AWS_ENDPOINT_URL, AWS_CA_BUNDLE if it has TLS, and a key for
all buckets in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. QSFS_TEST_PROGRAM is the path of `qsfs`, QSFS_TEST_MOUNT a
shared mount, and QSFS_TEST_STATE the state directory of that mount.
"""

import contextlib
import hashlib
import http.client
import json
import os
import re
import ssl
import subprocess
import tempfile
import time
import unittest
import uuid
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

import boto3
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from botocore.exceptions import ClientError

MIB = 1 << 20
SMALLEST_PART = 5 * MIB
PATIENCE_S = 90
ENDPOINT = os.environ["AWS_ENDPOINT_URL"]
MOUNT = Path(os.environ["QSFS_TEST_MOUNT"])
OWNER = {"id": os.environ["AWS_ACCESS_KEY_ID"], "secret": os.environ["AWS_SECRET_ACCESS_KEY"]}


def client(key=OWNER, endpoint=ENDPOINT, **options):
    """Returns a client that repeats no request, because a repetition would hide a fault."""
    defaults = {"signature_version": "s3v4", "region_name": "us-east-1", "retries": {"total_max_attempts": 1}}
    return boto3.client(
        "s3",
        endpoint_url=endpoint,
        aws_access_key_id=key["id"],
        aws_secret_access_key=key["secret"],
        config=Config(**defaults | options),
    )


s3 = client()


def run(*command, patience_s=PATIENCE_S, **options):
    """Runs a program that must succeed, and returns its output."""
    result = subprocess.run(command, capture_output=True, text=True, timeout=patience_s, **options)
    assert result.returncode == 0, f"{command} ended with {result.returncode}: {result.stdout}{result.stderr}"
    return result.stdout


def qsfs(*arguments):
    return run(os.environ["QSFS_TEST_PROGRAM"], *arguments)


def wait_for(what, condition):
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline, f"timed out while waiting for {what}"
        time.sleep(0.1)


def etag_of(data):
    return f'"{hashlib.md5(data).hexdigest()}"'


def upload_files():
    """Returns all files below the directory in which the gateway keeps parts."""
    return {Path(parent, name) for parent, _, names in os.walk(MOUNT / ".qsfs-s3") for name in names}


class Reply(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    @property
    def code(self):
        """The code of an error, or the status if the body has none."""
        match = re.search(rb"<Code>(\w+)</Code>", self.body)
        return match[1].decode() if match else self.status


def connect():
    url = urlsplit(ENDPOINT)
    if url.scheme == "http":
        return http.client.HTTPConnection(url.netloc, timeout=PATIENCE_S)
    context = ssl.create_default_context(cafile=os.environ["AWS_CA_BUNDLE"])
    return http.client.HTTPSConnection(url.netloc, timeout=PATIENCE_S, context=context)


def send(method, target, body=b"", headers=None):
    """Sends a path or a URL to the gateway as it is, without signing, encoding or normalizing it."""
    with contextlib.closing(connect()) as connection:
        connection.request(method, target.removeprefix(ENDPOINT), body, headers or {})
        response = connection.getresponse()
        return Reply(response.status, response.headers, response.read())


def sign(method, path, body=b"", headers=None, key=OWNER):
    """Returns the headers of a signed request."""
    request = AWSRequest(method, ENDPOINT + path, headers, body)
    S3SigV4Auth(Credentials(key["id"], key["secret"]), "s3", "us-east-1").add_auth(request)
    return dict(request.headers)


def send_signed(method, path, body=b"", headers=None, key=OWNER):
    return send(method, path, body, sign(method, path, body, headers, key))


def sign_chunks(path: str, chunks: list[bytes]) -> tuple[dict[str, str], bytes]:
    """Returns the headers and the body of a PUT in which each chunk is signed."""
    request = AWSRequest("PUT", ENDPOINT + path, {"x-amz-decoded-content-length": str(sum(map(len, chunks)))})
    signer = S3SigV4Auth(Credentials(OWNER["id"], OWNER["secret"]), "s3", "us-east-1")
    signer.payload = lambda _: "STREAMING-AWS4-HMAC-SHA256-PAYLOAD"
    signer.add_auth(request)
    signature = request.headers["Authorization"].rpartition("=")[2]
    body = b""
    for chunk in [*chunks, b""]:
        lines = ["AWS4-HMAC-SHA256-PAYLOAD", request.context["timestamp"], signer.credential_scope(request), signature]
        hashes = [hashlib.sha256(data).hexdigest() for data in [b"", chunk]]
        signature = signer.signature("\n".join(lines + hashes), request)
        body += f"{len(chunk):x};chunk-signature={signature}\r\n".encode() + chunk + b"\r\n"
    return dict(request.headers), body


def upload_parts(upload, bodies, **options):
    """Uploads parts with numbers from 1, and returns the list that completes the upload."""
    parts = []
    for number, body in enumerate(bodies, 1):
        reply = s3.upload_part(**upload, PartNumber=number, Body=body, **options)
        parts.append({"PartNumber": number, "ETag": reply["ETag"]})
        if algorithm := options.get("ChecksumAlgorithm"):
            parts[-1][f"Checksum{algorithm}"] = reply[f"Checksum{algorithm}"]
    return parts


def complete(upload, parts, **options):
    return s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts}, **options)


class BucketTest(unittest.TestCase):
    """Gives each test a new `bucket`, which the mount shows as `directory`."""

    def setUp(self):
        self.bucket = f"test-{uuid.uuid4().hex[:12]}"
        self.directory = MOUNT / self.bucket
        s3.create_bucket(Bucket=self.bucket)

    def scratch(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        return Path(directory.name)

    def at(self, key):
        return {"Bucket": self.bucket, "Key": key}

    def put(self, key, body=b"data", **options):
        return s3.put_object(**self.at(key), Body=body, **options)

    def get(self, key, **options):
        return s3.get_object(**self.at(key), **options)["Body"].read()

    def head(self, key, **options):
        return s3.head_object(**self.at(key), **options)

    def copy(self, source, key, **options):
        return s3.copy_object(**self.at(key), CopySource=self.at(source), **options)

    def keys(self, **options):
        return [entry["Key"] for entry in s3.list_objects_v2(Bucket=self.bucket, **options).get("Contents", [])]

    def start_upload(self, key, **options):
        """Returns the arguments that name a new multipart upload."""
        return self.at(key) | {"UploadId": s3.create_multipart_upload(**self.at(key), **options)["UploadId"]}

    def uploads(self):
        return s3.list_multipart_uploads(Bucket=self.bucket).get("Uploads", [])

    def assert_holds(self, key, data):
        """Checks an object through the gateway and the mount. Hashes keep the message of a failure short."""
        self.assertEqual(etag_of(self.get(key)), etag_of(data), f"object {key}")
        self.assertEqual(etag_of((self.directory / key).read_bytes()), etag_of(data), f"file {key}")

    @contextlib.contextmanager
    def refused(self, *codes):
        """Expects an error with one of these codes. The code of a reply without a body is its status."""
        with self.assertRaises(ClientError) as caught:
            yield
        self.assertIn(caught.exception.response["Error"]["Code"], codes, caught.exception)

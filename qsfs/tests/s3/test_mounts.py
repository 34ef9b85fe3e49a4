"""What programs do on a mount gives S3 clients no wrong data, and widens no permission on either side."""

import json
import os
import shutil
import unittest

from gateway import MOUNT, BucketTest, run, s3, send, send_signed
from test_requests import elements

DESCRIPTION = "user.qsfs.s3.object"
USER = 1234
needs_root = unittest.skipUnless(os.geteuid() == 0, "only root has other users and trusted attributes")


class ETags(BucketTest):
    def assert_changes_with(self, route: str) -> None:
        file = self.directory / "a"
        etag, before = self.head("a")["ETag"], file.stat()
        data = os.urandom(4)
        if route == "in place":
            with open(file, "r+b") as opened:
                opened.write(data)
        else:
            (self.directory / "new").write_bytes(data)
            shutil.copystat(file, self.directory / "new")
            (self.directory / "new").rename(file)
        os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
        # boto3 would refuse the body if an outdated checksum came with it.
        self.assertEqual(self.get("a", IfNoneMatch=etag), data)
        with self.refused("PreconditionFailed"):
            self.put("a", IfMatch=etag)

    def test_an_etag_changes_with_the_bytes_although_size_and_mtime_stay(self) -> None:
        for route in ["in place", "through a copy with the same attributes"]:
            self.put("a", b"zero", ChecksumAlgorithm="CRC32")
            for state in ["as it was put", "after a change"]:
                with self.subTest(route, state=state):
                    self.assert_changes_with(route)

    def test_an_object_keeps_its_etag_while_its_bytes_stay(self) -> None:
        etag = self.put("a")["ETag"]
        (self.directory / "a").chmod(0o600)
        (self.directory / "a").rename(self.directory / "b")
        self.assertEqual(self.head("b")["ETag"], etag)


class Attributes(BucketTest):
    @needs_root
    def test_attributes_of_users_become_neither_markup_nor_headers(self) -> None:
        file = self.directory / "a"
        file.touch()
        os.chown(file, USER, USER)
        seconds, nanos = divmod(file.stat().st_mtime_ns, 10**9)
        headers = {"content-type": "text/html", "set-cookie": "a=b", "x-amz-meta-a": "b\r\nset-cookie: a=b"}
        forged = {"size": 0, "mtime": {"seconds": seconds, "nanos": nanos}, "etag": "</ETag>&", "headers": headers}
        opened = os.open(file, os.O_RDONLY)
        self.addCleanup(os.close, opened)
        for user, kind in [(USER, "binary/octet-stream"), (0, "text/html")]:
            os.seteuid(user)
            try:
                os.setxattr(opened, DESCRIPTION, json.dumps(forged).encode())
                os.setxattr(opened, "user.qsfs.s3.tags", json.dumps({"<": "\x1b"}).encode())
            finally:
                os.seteuid(0)
            self.assertEqual(self.keys(), ["a"])
            reply = send_signed("GET", f"/{self.bucket}/a")
            self.assertEqual((reply.headers["Content-Type"], reply.headers["Set-Cookie"]), (kind, None))
            self.assertEqual(s3.get_object_tagging(**self.at("a"))["TagSet"][0]["Key"], "<")

    def test_no_name_breaks_a_listing(self) -> None:
        for name in ["Icon\r", "escape\x1b", "z"]:
            (self.directory / name).touch()
        self.assertEqual(elements(send_signed("GET", f"/{self.bucket}").body, "Key"), ["Icon\r", "z"])
        self.assertEqual(self.keys(), ["Icon\r", "escape\x1b", "z"])


class Permissions(BucketTest):
    def test_a_delete_leaves_the_directories_that_the_gateway_would_not_make_again(self) -> None:
        (self.directory / "made").mkdir(0o755)
        keys = ["changed/a", "made/a", "own/a"]
        for key in keys:
            self.put(key)
        (self.directory / "changed").chmod(0o700)
        s3.delete_objects(Bucket=self.bucket, Delete={"Objects": [{"Key": key} for key in keys]})
        self.assertEqual(self.keys(), ["changed/", "made/"])
        with self.refused("AccessDenied"):
            s3.delete_object(**self.at("changed/"))

    def test_copying_and_moving_publish_nothing(self) -> None:
        site = f"{self.bucket}-site"
        s3.create_bucket(Bucket=site, ACL="public-read")
        s3.put_object(Bucket=site, Key="page", ACL="public-read")
        self.put("secret")
        run("cp", "-a", f"{MOUNT / site}/.", self.directory)
        (MOUNT / site / "page").rename(self.directory / "moved")
        for key in ["", "secret", "page", "moved"]:
            self.assertEqual(send("GET", f"/{self.bucket}/{key}").code, "AccessDenied", key)

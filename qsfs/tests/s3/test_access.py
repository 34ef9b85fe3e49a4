"""Signatures, access keys and public buckets, and the borders of a bucket."""

import contextlib
import json
import os
from datetime import datetime, timedelta, timezone
from unittest import mock

from botocore import UNSIGNED
from botocore.exceptions import ClientError
from gateway import MIB, MOUNT, OWNER, BucketTest, client, qsfs, s3, send, send_signed, sign, sign_chunks, upload_parts


def key_command(verb, *arguments):
    return qsfs("s3", "key", verb, "dev", "--state-dir", os.environ["QSFS_TEST_STATE"], *arguments)


def create_key(*options):
    return json.loads(key_command("create", "--json", *options))["key"]


@contextlib.contextmanager
def an_hour_ago():
    """Sets the clocks of both signers that botocore has."""
    now = mock.Mock(return_value=datetime.now(timezone.utc) - timedelta(hours=1))
    with mock.patch("botocore.auth.get_current_datetime", now):
        with mock.patch("botocore.crt.auth.get_current_datetime", now):
            yield


class Signatures(BucketTest):
    def test_only_a_valid_signature_is_accepted(self):
        for version in ["s3", "s3v4"]:
            client(signature_version=version, region_name="RegionOne").list_objects(Bucket=self.bucket)
            for code, wrong in [("SignatureDoesNotMatch", {"secret": "wrong"}), ("InvalidAccessKeyId", {"id": "NONE"})]:
                with self.subTest(code, version=version), self.refused(code):
                    client(OWNER | wrong, signature_version=version).list_objects(Bucket=self.bucket)
        path = f"/{self.bucket}/a"
        with an_hour_ago():
            self.assertEqual(send_signed("PUT", path).code, "RequestTimeTooSkewed")
        self.assertEqual(send("PUT", path, b"broken", sign("PUT", path, b"intact")).code, "XAmzContentSHA256Mismatch")
        self.assertEqual(self.keys(), [])

    def test_a_presigned_url_allows_only_its_request_until_it_expires(self):
        key = "a b+é"
        self.assertEqual(send("PUT", s3.generate_presigned_url("put_object", self.at(key)), b"sent").status, 200)
        url = s3.generate_presigned_url("get_object", self.at(key) | {"ResponseContentType": "text/csv"})
        reply = send("GET", url)
        self.assertEqual((reply.body, reply.headers["Content-Type"]), (b"sent", "text/csv"))
        self.assertEqual(send("DELETE", url).code, "SignatureDoesNotMatch")
        self.assertEqual(send("GET", url.replace("?", "x?")).code, "SignatureDoesNotMatch")
        for lifetime_s, code in [(7200, 200), (60, "AccessDenied")]:
            with an_hour_ago():
                url = s3.generate_presigned_url("get_object", self.at(key), ExpiresIn=lifetime_s)
            self.assertEqual(send("GET", url).code, code)

    def test_a_presigned_url_of_version_2_covers_its_headers(self) -> None:
        old = client(signature_version="s3")
        signed = {"ContentType": "a/b", "Metadata": {"k": "v"}}
        url = old.generate_presigned_url("put_object", self.at("a b+é") | signed)
        typed = {"Content-Type": "a/b"}
        for target, headers in [
            (url, {"Content-Type": "text/html"}),
            (url, typed | {"x-amz-acl": "public-read"}),
            (url + "&X-Amz-Acl=public-read", typed),
            (url + "&tagging", typed),
        ]:
            self.assertEqual(send("PUT", target, b"other", headers).code, "SignatureDoesNotMatch", (target, headers))
        self.assertEqual(send("PUT", url, b"sent", typed).status, 200)
        for lifetime_s, body in [(60, b"sent"), (-1, b"Request has expired")]:
            url = old.generate_presigned_url("get_object", self.at("a b+é"), ExpiresIn=lifetime_s)
            self.assertIn(body, send("GET", url).body)
        self.assertEqual(self.head("a b+é")["Metadata"], {"k": "v"})

    def test_signed_chunks_are_verified(self) -> None:
        chunks = [os.urandom(20 * MIB), b"end"]
        path = f"/{self.bucket}/a"
        headers, body = sign_chunks(path, chunks)
        self.assertEqual(send("PUT", path, body.replace(b"\r\nend", b"\r\nEND"), headers).code, "SignatureDoesNotMatch")
        self.assertEqual(send("PUT", path, body[:-86], headers).code, "IncompleteBody")
        self.assertEqual(self.keys(), [])
        self.assertEqual(send("PUT", path, body, headers).status, 200)
        self.assert_holds("a", b"".join(chunks))

    def test_an_unsigned_header_is_refused(self):
        self.put("private")
        path = f"/{self.bucket}/a"
        url = s3.generate_presigned_url("put_object", self.at("a"))
        for added in [{"x-amz-copy-source": f"{self.bucket}/private"}, {"X-Amz-Meta-K": "v"}]:
            self.assertEqual(send("PUT", url, headers=added).code, "AccessDenied")
            self.assertEqual(send("PUT", path, headers=sign("PUT", path) | added).code, "AccessDenied")
        self.assertEqual(self.keys(), ["private"])


class Permissions(BucketTest):
    def setUp(self):
        super().setUp()
        self.put("a")

    def assert_denied(self, caller, requests):
        for operation, arguments in requests.items():
            with self.subTest(operation), self.refused("AccessDenied", "403"):
                getattr(caller, operation)(**{"Bucket": self.bucket} | arguments)

    def assert_can_read(self, caller):
        self.assertEqual(caller.get_object(**self.at("a"))["Body"].read(), b"data")
        self.assertEqual(caller.head_object(**self.at("a"))["ContentLength"], 4)
        self.assertEqual(caller.list_objects_v2(Bucket=self.bucket)["KeyCount"], 1)

    def assert_cannot_read(self, caller):
        of_objects = ["get_object", "head_object", "get_object_tagging"]
        of_buckets = ["head_bucket", "list_objects", "list_objects_v2", "list_multipart_uploads", "get_bucket_acl"]
        self.assert_denied(caller, dict.fromkeys(of_objects, self.at("a")) | dict.fromkeys(of_buckets, {}))

    def assert_cannot_write(self, caller):
        upload = self.start_upload("a")
        rule = {"AllowedOrigins": ["*"], "AllowedMethods": ["GET"]}
        requests = {
            "put_object": {"Key": "a"},
            "copy_object": {"Key": "b", "CopySource": self.at("a")},
            "delete_object": {"Key": "a"},
            "delete_objects": {"Delete": {"Objects": [{"Key": "a"}]}},
            "put_object_tagging": {"Key": "a", "Tagging": {"TagSet": []}},
            "delete_object_tagging": {"Key": "a"},
            "create_multipart_upload": {"Key": "a"},
            "upload_part": upload | {"PartNumber": 1},
            "upload_part_copy": upload | {"PartNumber": 1, "CopySource": self.at("a")},
            "complete_multipart_upload": upload | {"MultipartUpload": {"Parts": upload_parts(upload, [b"new"])}},
            "abort_multipart_upload": upload,
            "put_bucket_acl": {"ACL": "public-read"},
            "put_bucket_cors": {"CORSConfiguration": {"CORSRules": [rule]}},
            "delete_bucket_cors": {},
            "put_object_acl": {"Key": "a", "ACL": "public-read"},
            "put_bucket_policy": {"Policy": "{}"},
            "delete_bucket_lifecycle": {},
            "create_bucket": {},
            "delete_bucket": {},
        }
        self.assert_denied(caller, requests)
        self.assert_holds("a", b"data")

    def test_a_key_works_only_in_its_buckets(self):
        # The name of one bucket is a prefix of the other.
        own = self.bucket[:-1]
        caller = client(create_key("--bucket", own))
        caller.create_bucket(Bucket=own)
        caller.put_object(Bucket=own, Key="a")
        self.assertEqual([bucket["Name"] for bucket in caller.list_buckets()["Buckets"]], [own])
        self.assert_cannot_read(caller)
        self.assert_cannot_write(caller)

    def test_a_read_only_key_changes_nothing(self):
        caller = client(create_key("--bucket", self.bucket, "--read-only"))
        self.assert_can_read(caller)
        self.assert_cannot_write(caller)

    def test_a_removed_key_stops_working_at_once(self):
        key = create_key("--bucket", self.bucket)
        caller = client(key)
        url = caller.generate_presigned_url("get_object", self.at("a"))
        self.assert_can_read(caller)
        for listing in [key_command("list"), key_command("list", "--json")]:
            self.assertIn(key["id"], listing)
            self.assertNotIn(key["secret"], listing)
        key_command("rm", key["id"])
        with self.refused("InvalidAccessKeyId"):
            caller.get_object(**self.at("a"))
        self.assertEqual(send("GET", url).code, "InvalidAccessKeyId")
        self.assertNotIn(key["id"], key_command("list"))

    def test_anybody_may_read_a_bucket_only_while_it_is_public(self):
        anybody = client(signature_version=UNSIGNED)
        self.assert_cannot_read(anybody)
        s3.put_bucket_acl(Bucket=self.bucket, ACL="public-read")
        self.assert_can_read(anybody)
        self.assert_cannot_write(anybody)
        with self.refused("AccessDenied"):
            anybody.list_buckets()
        s3.put_bucket_acl(Bucket=self.bucket, ACL="private")
        self.assert_cannot_read(anybody)


class Borders(BucketTest):
    """The `caller` has a key for one bucket, and must not reach the object `private` in an `other` bucket."""

    def setUp(self):
        super().setUp()
        self.other = f"{self.bucket}-other"
        s3.create_bucket(Bucket=self.other)
        s3.put_object(Bucket=self.other, Key="private", Body=b"private")
        self.key = create_key("--bucket", self.bucket)
        self.caller = client(self.key)
        self.upload = self.start_upload("copy")

    def tearDown(self):
        self.assertEqual(os.listdir(MOUNT / self.other), ["private"])
        self.assertEqual((MOUNT / self.other / "private").read_bytes(), b"private")

    def assert_not_copied(self, source, code):
        with self.refused(code):
            self.caller.copy_object(**self.at("copy"), CopySource=source)
        with self.refused(code):
            self.caller.upload_part_copy(**self.upload, PartNumber=1, CopySource=source)

    def assert_unreachable(self, key):
        self.assertTrue((self.directory / key).is_file(), "the path must lead to a file on the mount")
        with self.refused("NoSuchKey"):
            self.caller.get_object(**self.at(key))
        with self.refused("NoSuchKey"):
            self.caller.put_object_tagging(**self.at(key), Tagging={"TagSet": []})
        self.assert_not_copied(self.at(key), "NoSuchKey")
        self.assertEqual(self.keys(Prefix=key[:-1]), [])
        # Changes may be refused or affect only the bucket itself. `tearDown` checks the other bucket.
        with contextlib.suppress(ClientError):
            self.caller.put_object(**self.at(key), Body=b"changed")
        self.caller.delete_object(**self.at(key))
        self.caller.delete_objects(Bucket=self.bucket, Delete={"Objects": [{"Key": key}]})

    def test_dots_do_not_lead_outside(self):
        self.put("a/b")
        for up in ["..", "a/../.."]:
            self.assert_unreachable(f"{up}/{self.other}/private")
        for up in ["/%2E%2E/", "/..%2F", "%2F..%2F", "//"]:
            reply = send_signed("GET", f"/{self.bucket}{up}{self.other}/private", key=self.key)
            self.assertIn(reply.status, [400, 403, 404], up)

    def test_symlinks_are_not_followed(self):
        (self.directory / "file").symlink_to(f"../{self.other}/private")
        (self.directory / "relative").symlink_to(f"../{self.other}")
        (self.directory / "absolute").symlink_to(MOUNT / self.other)
        self.assertEqual(self.keys(), [])
        for key in ["file", "relative/private", "absolute/private"]:
            self.assert_unreachable(key)

    def test_snapshots_and_the_files_of_the_gateway_are_hidden(self):
        self.put("a/b")
        qsfs("snapshot", "create", MOUNT, self.bucket)
        self.assert_unreachable(f".snapshots/{self.bucket}/a/b")
        self.assert_unreachable(f"a/.snapshots/{self.bucket}/b")
        self.assertEqual(self.keys(), ["a/b"])
        for name in [".snapshots", ".qsfs-s3", ".", ".."]:
            self.assertEqual(send_signed("GET", f"/{name}/").code, "InvalidBucketName", name)
        with self.refused("InvalidArgument"):
            s3.copy_object(**self.at("copy"), CopySource=f".snapshots/{self.bucket}/{self.other}/private")

    def test_a_copy_needs_the_right_to_read_its_source(self):
        self.assert_not_copied(f"{self.other}/private", "AccessDenied")
        both = client(create_key("--bucket", self.bucket, "--bucket", self.other))
        both.copy_object(**self.at("copy"), CopySource=f"{self.other}/private")
        self.assert_holds("copy", b"private")

    def test_an_upload_belongs_to_its_bucket(self):
        foreign = s3.create_multipart_upload(Bucket=self.other, Key="copy")["UploadId"]
        for upload_id in [foreign, f"../{self.other}/{foreign}", ".."]:
            for call in [self.caller.list_parts, self.caller.abort_multipart_upload]:
                with self.subTest(upload_id), self.refused("NoSuchUpload"):
                    call(**self.at("copy"), UploadId=upload_id)
        self.assertEqual(len(self.uploads()), 1)

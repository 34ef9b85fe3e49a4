"""Buckets and objects, and the files that a mount shows for them."""

import os
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from unittest import mock
from urllib.parse import urlsplit

from botocore.exceptions import ClientError
from gateway import ENDPOINT, MIB, MOUNT, BucketTest, client, etag_of, s3, send, send_signed

ATTRIBUTES = {
    "CacheControl": "max-age=60",
    "ContentDisposition": 'attachment; filename="a b.txt"',
    "ContentEncoding": "gzip",
    "ContentLanguage": "nl",
    "ContentType": "text/plain; charset=utf-8",
    "Metadata": {"colour": "dark blue", "formula": "a=b&c"},
}


def bucket_names():
    return [bucket["Name"] for bucket in s3.list_buckets()["Buckets"]]


class Buckets(BucketTest):
    def test_only_an_empty_bucket_is_deleted(self):
        self.put("a/b/c")
        s3.head_bucket(Bucket=self.bucket)
        s3.get_bucket_location(Bucket=self.bucket)
        with self.refused("BucketNotEmpty"):
            s3.delete_bucket(Bucket=self.bucket)
        s3.delete_object(**self.at("a/b/c"))
        s3.delete_bucket(Bucket=self.bucket)
        self.assertNotIn(self.bucket, bucket_names())
        with self.refused("NoSuchBucket"):
            self.put("a")
        self.assertFalse(self.directory.exists())

    def test_top_directories_are_the_buckets(self):
        (MOUNT / f"{self.bucket}-directory").mkdir()
        (MOUNT / f"{self.bucket}-file").touch()
        (MOUNT / f"{self.bucket}-link").symlink_to(self.bucket)
        names = [name for name in bucket_names() if name.startswith((self.bucket, "."))]
        self.assertEqual(names, [self.bucket, f"{self.bucket}-directory"])
        with self.refused("NoSuchBucket"):
            s3.list_objects_v2(Bucket=f"{self.bucket}-link")

    def test_the_host_may_name_the_bucket(self):
        port = urlsplit(ENDPOINT).port
        hosted = client(endpoint=f"https://s3.test:{port}", s3={"addressing_style": "virtual"}, region_name="eu-west-1")
        with mock.patch("socket.getaddrinfo", return_value=socket.getaddrinfo("127.0.0.1", port)) as resolve:
            hosted.put_object(**self.at("a/b"), Body=b"hosted")
            self.assertEqual(hosted.list_objects_v2(Bucket=self.bucket)["Contents"][0]["Key"], "a/b")
        self.assertEqual(resolve.call_args.args[0], f"{self.bucket}.s3.test")
        self.assert_holds("a/b", b"hosted")
        reply = send_signed("GET", "/a/b", headers={"Host": f"{self.bucket}.localhost:{port}"})
        self.assertEqual(reply.body, b"hosted")

    def test_browsers_get_the_cors_rules_of_the_bucket(self):
        def preflight(origin="https://app.test", method="PUT", header="content-type"):
            asked = {"Access-Control-Request-Method": method, "Access-Control-Request-Headers": header}
            return send("OPTIONS", f"/{self.bucket}/a", headers=asked | {"Origin": origin})

        self.put("a")
        rule = {
            "AllowedOrigins": ["https://*.test"],
            "AllowedMethods": ["GET", "PUT"],
            "AllowedHeaders": ["Content-*"],
            "ExposeHeaders": ["ETag"],
            "MaxAgeSeconds": 600,
        }
        s3.put_bucket_cors(Bucket=self.bucket, CORSConfiguration={"CORSRules": [rule]})
        self.assertEqual(s3.get_bucket_cors(Bucket=self.bucket)["CORSRules"], [rule])
        reply = preflight()
        self.assertEqual(reply.status, 200)
        self.assertEqual(reply.headers["Access-Control-Allow-Origin"], "https://app.test")
        self.assertIn("PUT", reply.headers["Access-Control-Allow-Methods"])
        self.assertEqual(reply.headers["Access-Control-Allow-Headers"], "content-type")
        self.assertEqual(reply.headers["Access-Control-Max-Age"], "600")
        for other in [{"origin": "https://app.test.example"}, {"method": "DELETE"}, {"header": "x-other"}]:
            self.assertEqual(preflight(**other).status, 403, other)

        reply = send_signed("GET", f"/{self.bucket}/a", headers={"Origin": "https://app.test"})
        self.assertEqual(reply.headers["Access-Control-Allow-Origin"], "https://app.test")
        self.assertEqual(reply.headers["Access-Control-Expose-Headers"], "ETag")
        reply = send_signed("GET", f"/{self.bucket}/a", headers={"Origin": "https://app.example"})
        self.assertNotIn("Access-Control-Allow-Origin", reply.headers)

        s3.delete_bucket_cors(Bucket=self.bucket)
        self.assertEqual(preflight().status, 403)
        with self.refused("NoSuchCORSConfiguration"):
            s3.get_bucket_cors(Bucket=self.bucket)


class Objects(BucketTest):
    def attributes(self, key):
        return {name: value for name, value in self.head(key).items() if name in ATTRIBUTES}

    def tags(self, key):
        return {tag["Key"]: tag["Value"] for tag in s3.get_object_tagging(**self.at(key))["TagSet"]}

    def test_a_mount_sees_each_put_and_delete_at_once(self):
        for size in [4096, 0, 2 * MIB + 1, 1, 1]:
            data = os.urandom(size)
            self.assertEqual(self.put("a/b", data)["ETag"], etag_of(data))
            self.assert_holds("a/b", data)
            head = self.head("a/b")
            self.assertEqual((head["ContentLength"], head["ETag"]), (size, etag_of(data)))
        for _ in range(2):
            s3.delete_object(**self.at("a/b"))
        self.assertEqual(os.listdir(self.directory), [])
        with self.refused("404"):
            self.head("a/b")

    def test_the_gateway_sees_each_change_of_a_mount_at_once(self):
        etags = [self.put("a", b"zero")["ETag"]]
        for data in [b"same", b"size", b"and longer"]:
            with open(self.directory / "a", "r+b") as file:
                file.write(data)
            # boto3 would refuse the body if the checksum of the PUT came with it.
            self.assertEqual(self.get("a"), data)
            etag = self.head("a")["ETag"]
            self.assertRegex(etag, '-1"$')
            self.assertNotIn(etag, etags)
            etags.append(etag)
        (self.directory / "a").rename(self.directory / "b")
        self.assertEqual(self.keys(), ["b"])
        (self.directory / "b").unlink()
        with self.refused("NoSuchKey"):
            self.get("b")

    def test_readers_get_whole_objects_while_a_mount_and_the_gateway_replace_them(self):
        versions = [bytes([number]) * (200_000 + number) for number in range(20)]

        def replace_file(data):
            (self.directory / "new").write_bytes(data)
            (self.directory / "new").rename(self.directory / "a")

        self.put("a", versions[0])
        with ThreadPoolExecutor(1) as mount, ThreadPoolExecutor(1) as gateway:
            writes = [mount.submit(replace_file, data) for data in versions[:10]]
            writes += [gateway.submit(self.put, "a", data) for data in versions[10:]]
            while not all(write.done() for write in writes):
                self.assertTrue(self.get("a") in versions)
                self.assertTrue((self.directory / "a").read_bytes() in versions)
        for write in writes:
            write.result()

    def test_a_key_with_a_final_slash_is_a_directory(self):
        self.put("empty/", b"")
        self.assertTrue((self.directory / "empty").is_dir())
        self.assertEqual(self.keys(), ["empty/"])
        self.assertEqual(self.get("empty/"), b"")
        s3.delete_object(**self.at("empty/"))
        self.assertEqual(self.keys(), [])

    def test_a_batch_deletes_exactly_its_keys(self):
        for key in ["a", " a ", "b/<&>"]:
            self.put(key)
        named = [{"Key": key} for key in [" a ", "b/<&>", "missing"]]
        self.assertCountEqual(s3.delete_objects(Bucket=self.bucket, Delete={"Objects": named})["Deleted"], named)
        self.assertEqual(self.keys(), ["a"])
        reply = s3.delete_objects(Bucket=self.bucket, Delete={"Objects": [{"Key": "a"}], "Quiet": True})
        self.assertNotIn("Deleted", reply)
        self.assertEqual(self.keys(), [])

    def test_ranges_return_their_bytes(self):
        data = os.urandom(1_200_000)
        self.put("a", data)
        for asked, first, last in [
            ("0-0", 0, 0),
            ("7-1100000", 7, 1_100_000),
            ("1199000-", 1_199_000, 1_199_999),
            ("-10", 1_199_990, 1_199_999),
            ("1199999-9999999", 1_199_999, 1_199_999),
        ]:
            reply = s3.get_object(**self.at("a"), Range=f"bytes={asked}")
            self.assertEqual(reply["ResponseMetadata"]["HTTPStatusCode"], 206)
            self.assertEqual(reply["ContentRange"], f"bytes {first}-{last}/{len(data)}")
            self.assertTrue(reply["Body"].read() == data[first : last + 1], asked)
        with self.refused("InvalidRange"):
            self.get("a", Range="bytes=1200000-")

    def test_reads_and_copies_obey_their_conditions(self):
        etag = self.put("a")["ETag"]
        modified = self.head("a")["LastModified"]
        earlier = modified - timedelta(seconds=1)
        for condition, met, unmet, codes in [
            ("IfMatch", etag, '"other"', ["PreconditionFailed", "412"]),
            ("IfUnmodifiedSince", modified, earlier, ["PreconditionFailed", "412"]),
            ("IfNoneMatch", '"other"', etag, ["304"]),
            ("IfModifiedSince", earlier, modified, ["304"]),
        ]:
            with self.subTest(condition):
                for read in [self.get, self.head]:
                    read("a", **{condition: met})
                    with self.refused(*codes):
                        read("a", **{condition: unmet})
                self.copy("a", "b", **{f"CopySource{condition}": met})
                with self.refused("PreconditionFailed"):
                    self.copy("a", "b", **{f"CopySource{condition}": unmet})

    def test_racing_conditional_puts_have_one_winner(self):
        racers = 8
        start = threading.Barrier(racers)

        def attempt(key, condition):
            data = os.urandom(20_000)
            start.wait()
            try:
                self.put(key, data, **condition)
                return data
            except ClientError as error:
                self.assertIn(error.response["Error"]["Code"], ["PreconditionFailed", "ConditionalRequestConflict"])
                return None

        def race(key, **condition):
            with ThreadPoolExecutor(racers) as pool:
                winners = [data for data in pool.map(attempt, [key] * racers, [condition] * racers) if data]
            self.assertEqual(len(winners), 1, condition)
            self.assert_holds(key, winners[0])
            return etag_of(winners[0])

        for key in ["a", "b", "c/d", "e/f/g"]:
            race(key, IfMatch=race(key, IfNoneMatch="*"))
        with self.refused("NoSuchKey"):
            self.put("missing/a", IfMatch='"other"')
        self.assertEqual(self.keys(), ["a", "b", "c/d", "e/f/g"])

    def test_metadata_and_tags_stay_until_they_are_replaced(self):
        etag = self.put("a", Tagging="k=a%20b&l=", **ATTRIBUTES)["ETag"]
        self.assertEqual(self.tags("a"), {"k": "a b", "l": ""})
        s3.put_object_tagging(**self.at("a"), Tagging={"TagSet": [{"Key": "m", "Value": "é"}]})
        self.assertEqual(self.tags("a"), {"m": "é"})
        s3.delete_object_tagging(**self.at("a"))
        self.assertEqual(self.tags("a"), {})
        self.assertEqual(self.attributes("a"), ATTRIBUTES)
        self.assertEqual(self.head("a")["ETag"], etag)
        self.put("a", ContentType="image/png")
        self.assertEqual(self.attributes("a"), {"ContentType": "image/png", "Metadata": {}})

    def test_only_the_type_of_a_file_from_a_mount_follows_from_its_name(self) -> None:
        self.put("upload.html")
        self.copy("upload.html", "copy.svg")
        (self.directory / "page.html").write_bytes(b"page")
        self.copy("page.html", "page.bak")
        types = [self.head(key)["ContentType"] for key in ["upload.html", "copy.svg", "page.html", "page.bak"]]
        self.assertEqual(types, ["binary/octet-stream"] * 2 + ["text/html"] * 2)

    def test_a_copy_is_independent_and_keeps_or_replaces_the_metadata(self):
        source = "a b+é%2F?"
        etag = self.put(source, b"first", Tagging="k=v", **ATTRIBUTES)["ETag"]
        self.assertEqual(self.copy(source, "b")["CopyObjectResult"]["ETag"], etag)
        (self.directory / source).write_bytes(b"second")
        self.assertEqual((self.attributes("b"), self.tags("b")), (ATTRIBUTES, {"k": "v"}))
        new = {"ContentType": "image/png", "Metadata": {"new": "1"}}
        self.copy("b", "b", MetadataDirective="REPLACE", TaggingDirective="REPLACE", Tagging="l=w", **new)
        self.assertEqual((self.attributes("b"), self.tags("b")), (new, {"l": "w"}))
        self.assert_holds("b", b"first")

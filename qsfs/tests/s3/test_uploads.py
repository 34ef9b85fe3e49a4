"""Multipart uploads and checksums. The gateway must have TLS, because boto3 sends trailers only then."""

import base64
import hashlib
import os
import zlib

from awscrt import checksums
from gateway import MIB, SMALLEST_PART, BucketTest, client, complete, s3, upload_files, upload_parts, wait_for

DIGESTS = {
    "CRC32": lambda data: zlib.crc32(data).to_bytes(4, "big"),
    "CRC32C": lambda data: checksums.crc32c(data).to_bytes(4, "big"),
    "CRC64NVME": lambda data: checksums.crc64nvme(data).to_bytes(8, "big"),
    "SHA1": lambda data: hashlib.sha1(data).digest(),
    "SHA256": lambda data: hashlib.sha256(data).digest(),
}
BODIES = [os.urandom(SMALLEST_PART + 1), b"the last part"]
WHOLE = b"".join(BODIES)


def checksum(algorithm, data):
    return base64.b64encode(DIGESTS[algorithm](data)).decode()


class Multipart(BucketTest):
    def test_an_object_appears_when_its_upload_is_completed(self):
        before = upload_files()
        upload = self.start_upload("a/b", ContentType="video/mp4", Metadata={"k": "v"})
        upload_parts(upload, [b"replaced", b"replaced", b"left out"])
        parts = upload_parts(upload, BODIES)
        self.assertEqual(len(upload_files() - before), 3)
        self.assertEqual(self.keys(), [])
        digests = b"".join(hashlib.md5(body).digest() for body in BODIES)
        etag = f'"{hashlib.md5(digests).hexdigest()}-2"'
        self.assertEqual(complete(upload, parts)["ETag"], etag)
        self.assert_holds("a/b", WHOLE)
        head = self.head("a/b")
        self.assertEqual((head["ETag"], head["ContentType"], head["Metadata"]), (etag, "video/mp4", {"k": "v"}))
        self.assertEqual(self.uploads(), [])
        wait_for("the parts to be removed", lambda: upload_files() <= before)

    def test_uploads_and_parts_are_listed_in_order_until_they_are_aborted(self):
        before = upload_files()
        uploads = [self.start_upload(key) for key in ["b", "a/c", "b", "a-"]]
        pages = s3.get_paginator("list_multipart_uploads").paginate(Bucket=self.bucket, MaxUploads=1)
        listed = [[upload["UploadId"] for upload in page["Uploads"]] for page in pages]
        self.assertEqual(listed, [[uploads[index]["UploadId"]] for index in [3, 1, 0, 2]])
        page = s3.list_multipart_uploads(Bucket=self.bucket, Prefix="a", Delimiter="/")
        self.assertEqual([upload["Key"] for upload in page["Uploads"]], ["a-"])
        self.assertEqual(page["CommonPrefixes"], [{"Prefix": "a/"}])

        for number in [10, 10_000, 2]:
            s3.upload_part(**uploads[0], PartNumber=number, Body=bytes(number + 1))
        pages = s3.get_paginator("list_parts").paginate(**uploads[0], MaxParts=2)
        listed = [[(part["PartNumber"], part["Size"]) for part in page["Parts"]] for page in pages]
        self.assertEqual(listed, [[(2, 3), (10, 11)], [(10_000, 10_001)]])

        for upload in uploads:
            s3.abort_multipart_upload(**upload)
        with self.refused("NoSuchUpload"):
            upload_parts(uploads[0], [b"late"])
        self.assertEqual((self.uploads(), self.keys()), ([], []))
        wait_for("the parts to be removed", lambda: upload_files() <= before)

    def test_a_refused_completion_keeps_the_object_and_the_upload(self):
        etag = self.put("a", b"old")["ETag"]
        upload = self.start_upload("a")
        first, second = upload_parts(upload, [b"first", b"second"])
        for code, parts in [
            ("EntityTooSmall", [first, second]),
            ("InvalidPartOrder", [second, first]),
            ("InvalidPart", [first | {"ETag": second["ETag"]}]),
            ("InvalidPart", [first | {"PartNumber": 3}]),
        ]:
            with self.subTest(parts), self.refused(code):
                complete(upload, parts)
        with self.refused("PreconditionFailed"):
            complete(upload, [second], IfNoneMatch="*")
        self.assert_holds("a", b"old")
        complete(upload, [second], IfMatch=etag)
        self.assert_holds("a", b"second")


class Checksums(BucketTest):
    def test_checksums_in_trailers_are_stored(self):
        sent = []
        watched = client()
        watched.meta.events.register("before-send.s3", lambda request, **_: sent.append(request.headers))
        # boto3 sends chunks of 1 MiB.
        data = os.urandom(MIB + 1)
        for algorithm in DIGESTS:
            with self.subTest(algorithm):
                reply = watched.put_object(**self.at("a"), Body=data, ChecksumAlgorithm=algorithm)
                self.assertEqual(sent[-1]["X-Amz-Content-SHA256"], b"STREAMING-UNSIGNED-PAYLOAD-TRAILER")
                head = self.head("a", ChecksumMode="ENABLED")
                for answer in [reply, head]:
                    self.assertEqual(answer[f"Checksum{algorithm}"], checksum(algorithm, data))
                self.assertNotIn("ContentEncoding", head)
                self.assert_holds("a", data)

    def test_a_body_that_contradicts_its_checksum_is_refused(self):
        def damage(request, **_):
            request.body = [b"".join(request.body).replace(b"intact", b"broken")]

        damaging = client()
        damaging.meta.events.register("before-send.s3", damage)
        upload = self.start_upload("a", ChecksumAlgorithm="CRC32")
        for algorithm in DIGESTS:
            with self.subTest(algorithm):
                header = {f"Checksum{algorithm}": checksum(algorithm, b"old")}
                self.put("a", b"old", **header)
                with self.refused("BadDigest"):
                    self.put("a", b"new", **header)
                with self.refused("BadDigest"):
                    damaging.put_object(**self.at("a"), Body=b"intact", ChecksumAlgorithm=algorithm)
                self.assert_holds("a", b"old")
        with self.refused("BadDigest"):
            self.put("b/c", ContentMD5=base64.b64encode(bytes(16)).decode())
        with self.refused("BadDigest"):
            damaging.upload_part(**upload, PartNumber=1, Body=b"intact")
        self.assertNotIn("Parts", s3.list_parts(**upload))
        self.assertEqual(self.keys(), ["a"])

    def test_the_checksums_of_parts_are_combined(self):
        cases = [(algorithm, "FULL_OBJECT") for algorithm in ["CRC32", "CRC32C", "CRC64NVME"]]
        cases += [(algorithm, "COMPOSITE") for algorithm in ["CRC32", "SHA1", "SHA256"]]
        for algorithm, kind in cases:
            with self.subTest(algorithm, kind=kind):
                field = f"Checksum{algorithm}"
                wrong = {field: checksum(algorithm, b"other")}
                upload = self.start_upload("a", ChecksumAlgorithm=algorithm, ChecksumType=kind)
                parts = upload_parts(upload, BODIES, ChecksumAlgorithm=algorithm)
                with self.refused("InvalidPart"):
                    complete(upload, [parts[0], parts[1] | wrong])
                with self.refused("BadDigest"):
                    complete(upload, parts, ChecksumType=kind, **wrong)
                if kind == "FULL_OBJECT":
                    expected = checksum(algorithm, WHOLE)
                else:
                    expected = checksum(algorithm, b"".join(map(DIGESTS[algorithm], BODIES))) + "-2"
                self.assertEqual(complete(upload, parts, ChecksumType=kind, **{field: expected})[field], expected)
                head = self.head("a", ChecksumMode="ENABLED")
                self.assertEqual((head[field], head["ChecksumType"]), (expected, kind))
        self.assert_holds("a", WHOLE)

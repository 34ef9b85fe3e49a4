"""The space that uploads and copies take."""

import contextlib
import json
import os
import socket

from gateway import MIB, MOUNT, SMALLEST_PART, BucketTest, complete, connect, qsfs, s3, sign, upload_parts, wait_for


def stored_bytes():
    qsfs("sync", MOUNT)
    return json.loads(qsfs("status", "--json"))["volumes"][0]["bytes"]


class Sharing(BucketTest):
    """Needs a volume without deleted data, whose compaction would change the stored bytes."""

    def test_completing_and_copying_store_no_bytes(self):
        data = os.urandom(SMALLEST_PART + 2 * MIB)
        upload = self.start_upload("a")
        parts = upload_parts(upload, [data[: SMALLEST_PART + 1], data[SMALLEST_PART + 1 :]])
        wait_for("the status to count the parts", lambda: stored_bytes() >= len(data))
        before = stored_bytes()

        complete(upload, parts)
        self.copy("a", "copy")
        upload = self.start_upload("joined")
        parts = []
        for number, options in [(1, {}), (2, {"CopySourceRange": f"bytes=3-{2 * MIB}"})]:
            reply = s3.upload_part_copy(**upload, PartNumber=number, CopySource=self.at("a"), **options)
            parts.append({"PartNumber": number, "ETag": reply["CopyPartResult"]["ETag"]})
        complete(upload, parts)
        self.assertLess(stored_bytes() - before, MIB // 4)

        s3.delete_object(**self.at("a"))
        self.assert_holds("copy", data)
        self.assert_holds("joined", data + data[3 : 2 * MIB + 1])


class Interrupted(BucketTest):
    """Needs a gateway without TLS, so that it can close one direction of a connection."""

    def test_an_interrupted_put_leaves_nothing(self):
        def usage():
            quota = os.statvfs(self.directory)
            return quota.f_files - quota.f_ffree, quota.f_blocks - quota.f_bfree

        # A quota counts the files and blocks of this bucket alone, also if they have no name.
        qsfs("quota", "set", self.directory, "100MiB")
        self.put("a", b"old")
        before = usage()
        data = os.urandom(6 * MIB)
        for key in ["a", "new/directory/a"]:
            path = f"/{self.bucket}/{key}"
            headers = sign("PUT", path, data, {"Content-Length": str(len(data))})
            with contextlib.closing(connect()) as connection:
                connection.request("PUT", path, data[:-1], headers)
                wait_for("an unnamed file", lambda: usage() > before)
                self.assertEqual(self.keys(), ["a"])
                self.assert_holds("a", b"old")
                connection.sock.shutdown(socket.SHUT_WR)
                self.assertNotIn(b" 200 ", connection.sock.recv(20))
            wait_for("the unnamed file to be removed", lambda: usage() == before)
        self.assertEqual(os.listdir(self.directory), ["a"])
        self.assert_holds("a", b"old")

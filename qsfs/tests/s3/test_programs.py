"""The AWS CLI, rclone and restic store a tree and get it back. Without TLS, restic signs each chunk of an upload."""

import os

from gateway import ENDPOINT, MIB, BucketTest, etag_of, run, send

# The AWS CLI uploads, copies and downloads in parts from 8 MiB on.
SIZES = {"empty": 0, "large": 8 * MIB + 1, "a/b/c": 100_000, "a-b": 1, "a/é +%&=?#.txt": 4096}


def contents(root):
    return {path.relative_to(root): etag_of(path.read_bytes()) for path in root.rglob("*") if path.is_file()}


class TreeTest(BucketTest):
    def setUp(self):
        super().setUp()
        self.source = self.scratch()
        self.restored = self.scratch()
        for name, size in SIZES.items():
            (self.source / name).parent.mkdir(parents=True, exist_ok=True)
            (self.source / name).write_bytes(os.urandom(size))

    def assert_is_source(self, root):
        self.assertEqual(contents(root), contents(self.source))


class Programs(TreeTest):
    def test_the_aws_cli_syncs_moves_and_removes_a_tree(self):
        def aws(*arguments):
            return run("aws", "--endpoint-url", ENDPOINT, "s3", *arguments, env=os.environ | {"AWS_MAX_ATTEMPTS": "1"})

        remote = f"s3://{self.bucket}"
        aws("sync", self.source, f"{remote}/first")
        self.assert_is_source(self.directory / "first")
        aws("mv", "--recursive", f"{remote}/first", f"{remote}/second")
        self.assertEqual(os.listdir(self.directory), ["second"])
        aws("sync", f"{remote}/second", self.restored)
        self.assert_is_source(self.restored)
        self.assertEqual(send("GET", aws("presign", f"{remote}/second/empty").strip()).status, 200)
        aws("rb", "--force", remote)
        self.assertFalse(self.directory.exists())

    def test_rclone_syncs_and_checks_a_tree(self):
        def rclone(*arguments):
            remote = ["--s3-provider=Other", "--s3-env-auth", f"--s3-endpoint={ENDPOINT}", "--s3-upload-cutoff=5M"]
            return run("rclone", *remote, "--retries=1", "--low-level-retries=1", *arguments)

        remote = f":s3:{self.bucket}"
        rclone("sync", self.source, remote)
        self.assert_is_source(self.directory)
        # rclone renames with a copy, and stores a new time by copying an object onto itself.
        (self.source / "a/b/c").rename(self.source / "renamed")
        os.utime(self.source / "a-b", (1_000_000_000, 1_000_000_000))
        rclone("sync", "--track-renames", self.source, remote)
        # rclone stores the MD5 of a large object in its metadata, which must not outlive a change through a mount.
        for root in [self.source, self.directory]:
            (root / "large").write_bytes(b"changed through a mount")
        rclone("check", self.source, remote)
        rclone("copy", remote, self.restored)
        self.assert_is_source(self.restored)
        self.assertEqual((self.restored / "a-b").stat().st_mtime, 1_000_000_000)
        self.assertEqual(send("GET", rclone("link", f"{remote}/large").strip()).body, b"changed through a mount")
        rclone("purge", remote)
        self.assertFalse(self.directory.exists())

    def test_restic_restores_a_backup_after_pruning(self):
        def restic(*arguments, repository=f"s3:{ENDPOINT}/{self.bucket}"):
            environment = os.environ | {"RESTIC_PASSWORD": "test", "RESTIC_REPOSITORY": repository}
            run("restic", "--no-cache", *arguments, env=environment, cwd=self.source)

        restic("init")
        restic("backup", ".")
        (self.source / "a/b/c").write_bytes(b"changed")
        restic("backup", ".")
        restic("forget", "--keep-last=1", "--prune", "--max-unused=0")
        restic("restore", "latest", "--target", self.restored)
        self.assert_is_source(self.restored)
        restic("check", "--read-data", "--no-lock", repository=str(self.directory))

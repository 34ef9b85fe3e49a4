"""Both listings, compared with a sorted list of the keys."""

from itertools import product

from gateway import BucketTest, etag_of, s3

# `!`, `-` and `.` sort before the slash and `0` after it, so the order of keys is not the order of file names.
# The last two keys have another order in UTF-16.
KEYS = [
    *["a/b", "a/b-c", "a/b.d/e", "a/c/d/e", "a/c-", "a/c0", "a!", "a-b/c", "a-b-c", "a.b", "a0", "A", "empty/"],
    *[" ", "a b", "a+b/c+d", "a%2Fb", "<&>\"'", "?#=", "back\\slash", "line\nbreak", "\x01", "...", ".hidden"],
    *["\u00e9/x", "e\u0301/x", "\uff5e", "\U0001f600"],
]


def model(prefix, delimiter, after=""):
    """Returns pairs of a name and whether it is a common prefix. Python sorts strings in the order of UTF-8."""
    entries = set()
    for key in KEYS:
        if key.startswith(prefix) and key > after:
            end = key.find(delimiter, len(prefix)) if delimiter else -1
            entries.add((key, False) if end < 0 else (key[: end + len(delimiter)], True))
    return sorted(entries)


class Listings(BucketTest):
    def listing(self, operation, page_size, **options):
        entries = []
        for page in s3.get_paginator(operation).paginate(Bucket=self.bucket, MaxKeys=page_size, **options):
            keys = [(entry["Key"], False) for entry in page.get("Contents", [])]
            prefixes = [(entry["Prefix"], True) for entry in page.get("CommonPrefixes", [])]
            self.assertEqual((keys, prefixes), (sorted(keys), sorted(prefixes)))
            count = len(keys + prefixes)
            self.assertIn(count, [page_size] if page["IsTruncated"] else range(page_size + 1))
            if operation == "list_objects_v2":
                self.assertEqual(page["KeyCount"], count)
            entries += sorted(keys + prefixes)
        return entries

    def test_listings_match_the_model(self):
        for key in KEYS[::2]:
            self.put(key, b"")
        for key in KEYS[1::2]:
            (self.directory / key).parent.mkdir(parents=True, exist_ok=True)
            (self.directory / key).touch()
        prefixes = ["", "a", "a/", "a/c", "a/b/", "a//", "a+b/", "\u00e9", "empty/", "missing/"]
        for operation, start in [("list_objects", "Marker"), ("list_objects_v2", "StartAfter")]:
            for prefix, delimiter, size in [*product(prefixes, ["", "/", "-", "/c"], [5]), ("", "", 1), ("", "/", 1)]:
                with self.subTest(operation, prefix=prefix, delimiter=delimiter, size=size):
                    listed = self.listing(operation, size, Prefix=prefix, Delimiter=delimiter)
                    self.assertEqual(listed, model(prefix, delimiter))
            for prefix, after in product(["", "a/"], ["a", "a/", "a/b/x", "a/c", "a/c/d/e", "a/z", KEYS[-1]]):
                with self.subTest(operation, prefix=prefix, after=after):
                    listed = self.listing(operation, 1000, Prefix=prefix, **{start: after})
                    self.assertEqual(listed, model(prefix, "", after))

    def test_a_page_describes_its_objects_and_continues_after_their_deletion(self):
        self.put("a/a", b"12345")
        self.put("b")
        page = s3.list_objects_v2(Bucket=self.bucket, MaxKeys=1)
        [entry] = page["Contents"]
        self.assertEqual((entry["Size"], entry["ETag"]), (5, etag_of(b"12345")))
        self.assertEqual(entry["LastModified"].replace(microsecond=0), self.head("a/a")["LastModified"])
        s3.delete_object(**self.at("a/a"))
        self.assertEqual(self.keys(ContinuationToken=page["NextContinuationToken"]), ["b"])

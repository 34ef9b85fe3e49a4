"""Requests that the gateway cannot fulfil are refused with their cause, and change nothing."""

import os

from gateway import MIB, BucketTest, complete, qsfs, s3, send_signed, upload_parts


class Schemas(BucketTest):
    def test_a_mistyped_lifecycle_rule_gets_no_other_meaning(self) -> None:
        days = "<Expiration><Days>1</Days></Expiration>"
        for rule, cause in [
            (f"<Filter><ObjectSizeGreaterThan>100MB</ObjectSizeGreaterThan></Filter>{days}", b"whole number"),
            ("<Filter/><Expiration><Days>1,095</Days></Expiration>", b"whole number"),
            ("<Filter/><Expiration><Days>1.5</Days></Expiration>", b"whole number"),
            (f"<Filter>tmp/</Filter>{days}", b"Filter has text"),
            (f"<Filter><![CDATA[tmp/]]></Filter>{days}", b"Filter has text"),
            (f"<Filter><Prefix/>tmp/</Filter>{days}", b"Filter has text"),
            (f'<Filter Prefix="tmp/"/>{days}', b"attribute"),
            (f'<Filter><Prefix value="tmp/"/></Filter>{days}', b"attribute"),
            (f"<Filter><And/></Filter>{days}", b"needs a condition"),
            (f"<Filter/>{days}</Rule><Prefix>tmp/</Prefix><Rule>", b"only the elements Rule"),
            (days, b"needs a Filter"),
        ]:
            body = f"<LifecycleConfiguration><Rule><Status>Enabled</Status>{rule}</Rule></LifecycleConfiguration>"
            reply = send_signed("PUT", f"/{self.bucket}?lifecycle", body.encode())
            self.assertEqual(reply.status, 400, rule)
            self.assertIn(b"MalformedXML", reply.body)
            self.assertIn(cause, reply.body)
        with self.refused("NoSuchLifecycleConfiguration"):
            s3.get_bucket_lifecycle_configuration(Bucket=self.bucket)

    def test_other_documents_must_fit_their_schema_too(self) -> None:
        self.put("a")
        cors = "<AllowedMethod>GET</AllowedMethod><AllowedOrigin>*</AllowedOrigin><MaxAgeSeconds>1h</MaxAgeSeconds>"
        for method, path, body in [
            ("PUT", "?cors", f"<CORSConfiguration><CORSRule>{cors}</CORSRule></CORSConfiguration>"),
            ("PUT", "/a?tagging", "<Tagging><TagSet><tag><Key>k</Key><Value>v</Value></tag></TagSet></Tagging>"),
            ("PUT", "/a?tagging", "<Tagging><TagSet>k=v</TagSet></Tagging>"),
            ("POST", "?delete", "<Delete><Object><Key>a</Key>/b</Object></Delete>"),
            ("POST", "?delete", "<Delete><Object><Key>a</Key><Size>4kB</Size></Object></Delete>"),
        ]:
            self.assertIn(b"MalformedXML", send_signed(method, f"/{self.bucket}{path}", body.encode()).body, body)
        self.assertEqual(self.keys(), ["a"])


class Keys(BucketTest):
    def test_a_key_that_is_no_path_is_refused(self):
        self.put("source")
        cases = dict.fromkeys(["a//b", "/a", "a/./b", "a/../b", "..", "a/.snapshots/b", "a\0b"], "InvalidArgument")
        cases |= dict.fromkeys(["a/" + "x" * 256, "é" * 128 + "/a", "a/" * 512 + "a"], "KeyTooLongError")
        for key, code in cases.items():
            for write in [self.put, self.start_upload, lambda key: self.copy("source", key)]:
                with self.subTest(key[:20], write=write.__name__), self.refused(code):
                    write(key)
        with self.refused("InvalidArgument"):
            self.put("directory/", b"bytes")
        self.assertEqual(os.listdir(self.directory), ["source"])

    def test_the_longest_key_is_stored(self):
        key = "/".join(["x" * 255] * 3 + ["é" * 127, "x"])
        self.put(key)
        self.assert_holds(key, b"data")
        self.assertEqual(self.keys(), [key])

    def test_a_name_is_a_file_or_a_directory(self):
        self.put("file")
        self.put("directory/file")
        for key in ["file/", "file/a", "directory"]:
            reply = send_signed("PUT", f"/{self.bucket}/{key}")
            self.assertEqual((reply.status, reply.code), (409, "KeyConflict"), key)
            with self.refused("NoSuchKey"):
                self.get(key)
            s3.delete_object(**self.at(key))
        self.assertEqual(self.keys(), ["directory/file", "file"])


class Limits(BucketTest):
    def test_headers_and_metadata_are_limited(self):
        self.put("a", Metadata={"k": "v" * 8000})
        with self.refused("MetadataTooLarge"):
            self.put("a", Metadata={"k": "v" * 8200})
        path = f"/{self.bucket}/a"
        self.assertEqual(send_signed("GET", path, headers={"Filling": "x" * 15_000}).status, 200)
        reply = send_signed("PUT", path, headers={"Filling": "x" * 17_000})
        self.assertEqual(reply.code, "RequestHeaderSectionTooLarge")
        self.assertEqual(self.head("a")["Metadata"], {"k": "v" * 8000})

    def test_a_refusal_before_the_body_announces_the_end_of_the_connection(self):
        """The gateway once closed such a connection silently, so that the next request of the client failed."""
        with self.assertRaises(s3.exceptions.ClientError) as caught:
            s3.put_object_tagging(**self.at("a"), Tagging={"TagSet": []}, ExpectedBucketOwner="other")
        self.assertEqual(caught.exception.response["ResponseMetadata"]["HTTPHeaders"].get("connection"), "close")

    def test_xml_bodies_are_limited(self):
        self.put("a")
        for size, code in [(4 * MIB, 200), (4 * MIB + 1, "MaxMessageLengthExceeded")]:
            body = b"<Tagging><TagSet></TagSet></Tagging>".ljust(size)
            self.assertEqual(send_signed("PUT", f"/{self.bucket}/a?tagging", body).code, code)

    def test_a_batch_has_at_most_1000_keys(self):
        self.put("0")
        objects = [{"Key": str(number)} for number in range(1001)]
        with self.refused("MalformedXML"):
            s3.delete_objects(Bucket=self.bucket, Delete={"Objects": objects})
        self.assertEqual(len(s3.delete_objects(Bucket=self.bucket, Delete={"Objects": objects[1:]})["Deleted"]), 1000)
        self.assertEqual(self.keys(), ["0"])

    def test_an_upload_has_at_most_10000_parts(self):
        upload = self.start_upload("a")
        for number in [0, 10_001]:
            with self.refused("InvalidArgument"):
                s3.upload_part(**upload, PartNumber=number)
        with self.refused("InvalidArgument", "MalformedXML"):
            complete(upload, [{"PartNumber": number, "ETag": '"0"'} for number in range(1, 10_002)])

    def test_the_quota_of_a_directory_limits_its_bucket(self):
        qsfs("quota", "set", self.directory, "3MiB")
        data = os.urandom(2 * MIB)
        self.put("a", data)
        with self.subTest("put"), self.refused("QuotaExceeded"):
            self.put("b", data)
        with self.subTest("copy"), self.refused("QuotaExceeded"):
            self.copy("a", "b")
        with self.subTest("directories"), self.refused("QuotaExceeded"):
            self.put("d/i/r/e/c/t/o/r/y", data[:MIB] + b"x")
        upload = self.start_upload("b")
        with self.subTest("part"), self.refused("QuotaExceeded"):
            upload_parts(upload, [data])
        self.assertEqual(os.listdir(self.directory), ["a"])
        s3.delete_object(**self.at("a"))
        parts = upload_parts(upload, [data])
        with self.subTest("part beside a part"), self.refused("QuotaExceeded"):
            upload_parts(self.start_upload("c"), [data])
        with self.subTest("object beside a part"), self.refused("QuotaExceeded"):
            self.put("c", data)
        with self.subTest("a new bucket would lack the quota"), self.refused("AccessDenied"):
            s3.delete_bucket(Bucket=self.bucket)
        complete(upload, parts)
        self.assert_holds("b", data)


class MissingFeatures(BucketTest):
    def test_settings_of_buckets_are_not_implemented(self):
        move = {"Status": "Enabled", "Filter": {}, "Transitions": [{"Days": 30, "StorageClass": "GLACIER"}]}
        kms = {"Rules": [{"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "aws:kms"}}]}
        for operation, arguments in {
            "put_bucket_versioning": {"VersioningConfiguration": {"Status": "Enabled"}},
            "put_bucket_lifecycle_configuration": {"LifecycleConfiguration": {"Rules": [move]}},
            "put_bucket_encryption": {"ServerSideEncryptionConfiguration": kms},
            "put_bucket_acl": {"ACL": "public-read-write"},
            "put_object_lock_configuration": {"ObjectLockConfiguration": {"ObjectLockEnabled": "Enabled"}},
            "create_bucket": {"Bucket": f"{self.bucket}-locked", "ObjectLockEnabledForBucket": True},
        }.items():
            with self.subTest(operation), self.refused("NotImplemented"):
                getattr(s3, operation)(**{"Bucket": self.bucket} | arguments)

    def test_options_of_objects_are_not_ignored(self):
        self.put("a")
        for options in [
            {"ACL": "public-read-write"},
            {"GrantRead": "id=somebody"},
            {"ServerSideEncryption": "aws:kms"},
            {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": "k" * 32},
            {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": "2100-01-01"},
            {"ObjectLockLegalHoldStatus": "ON"},
        ]:
            for write in [self.put, self.start_upload, lambda key, **options: self.copy("a", key, **options)]:
                with self.subTest(options, write=write.__name__), self.refused("NotImplemented"):
                    write("b", **options)
        with self.refused("NotImplemented"):
            self.put("a", b"appended", WriteOffsetBytes=4)
        with self.refused("NotImplemented"):
            s3.delete_object(**self.at("a"), VersionId="earlier")
        self.assertEqual(self.keys(), ["a"])
        self.assert_holds("a", b"data")

    def test_an_unknown_subresource_is_not_taken_for_its_object(self):
        self.put("a")
        for method, query in [("PUT", "renameObject"), ("PUT", "unknown"), ("DELETE", "unknown"), ("DELETE", "acl")]:
            with self.subTest(method, query=query):
                self.assertEqual(send_signed(method, f"/{self.bucket}/a?{query}").code, "NotImplemented")
        self.assert_holds("a", b"data")

    def test_a_protection_is_refused_in_a_query_too(self) -> None:
        for query in ["X-Amz-Object-Lock-Mode=COMPLIANCE", "x-amz-server-side-encryption=aws%3Akms"]:
            self.assertEqual(send_signed("PUT", f"/{self.bucket}/a?{query}").code, "NotImplemented", query)
        self.assertEqual(self.keys(), [])

    def test_settings_that_were_never_made_are_answered_as_at_aws(self) -> None:
        for operation, code in {
            "get_bucket_policy": "NoSuchBucketPolicy",
            "get_bucket_lifecycle_configuration": "NoSuchLifecycleConfiguration",
            "get_bucket_website": "NoSuchWebsiteConfiguration",
            "get_bucket_replication": "ReplicationConfigurationNotFoundError",
            "get_bucket_ownership_controls": "OwnershipControlsNotFoundError",
            "get_public_access_block": "NoSuchPublicAccessBlockConfiguration",
            "get_object_lock_configuration": "ObjectLockConfigurationNotFoundError",
        }.items():
            with self.subTest(operation), self.refused(code):
                getattr(s3, operation)(Bucket=self.bucket)
        for operation in ["get_bucket_versioning", "get_bucket_logging", "get_bucket_notification_configuration"]:
            self.assertEqual(list(getattr(s3, operation)(Bucket=self.bucket)), ["ResponseMetadata"])
        self.assertIn("AES256", str(s3.get_bucket_encryption(Bucket=self.bucket)))
        self.assertEqual(s3.get_bucket_request_payment(Bucket=self.bucket)["Payer"], "BucketOwner")

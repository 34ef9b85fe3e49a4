"""What web applications need: forms, public objects, policies and lifecycle rules."""

import json
import os
from typing import Any

from gateway import MIB, BucketTest, Reply, client, complete, etag_of, s3, send, upload_parts, wait_for
from test_requests import elements
from urllib3 import encode_multipart_formdata


def submit(form: dict[str, Any], data: bytes = b"data", **fields: str) -> Reply:
    body, kind = encode_multipart_formdata(form["fields"] | fields | {"file": ("é 1.png", data), "submit": "Upload"})
    return send("POST", form["url"], body, {"Content-Type": kind})


class Forms(BucketTest):
    def form(self, *conditions: list, version: str = "s3v4", lifetime_s: int = 60, **fields: str) -> dict[str, Any]:
        allowed = [*conditions, *({name: value} for name, value in fields.items())]
        signer = client(signature_version=version)
        return signer.generate_presigned_post(self.bucket, "up/${filename}", fields, allowed, lifetime_s)

    def test_a_form_stores_its_file_with_its_fields(self) -> None:
        for version, data in [("s3", b""), ("s3v4", os.urandom(3 * MIB))]:
            fields = {"acl": "public-read", "Content-Type": "image/png", "x-amz-meta-k": "v"}
            reply = submit(self.form(version=version, success_action_status="201", **fields), data)
            self.assertEqual((reply.status, elements(reply.body, "ETag")), (201, [etag_of(data)]))
            self.assert_holds("up/é 1.png", data)
            shown = send("GET", elements(reply.body, "Location")[0])
            self.assertEqual([shown.headers[name] for name in ["Content-Type", "x-amz-meta-k"]], ["image/png", "v"])
        reply = submit(self.form(success_action_redirect="https://app.test/done?a=b"))
        self.assertEqual(reply.status, 303)
        self.assertIn(f"https://app.test/done?a=b&bucket={self.bucket}&key=up/%C3%A9%201", reply.headers["Location"])

    def test_a_form_that_breaks_its_policy_stores_nothing(self) -> None:
        form = self.form(["content-length-range", 2, 2 * MIB], ["starts-with", "$Content-Type", "image/"])
        form["fields"]["Content-Type"] = "image/png"
        other = f"{self.bucket}-other"
        s3.create_bucket(Bucket=other)
        for code, reply in [
            ("EntityTooSmall", submit(form, b"x")),
            ("EntityTooLarge", submit(form, bytes(2 * MIB + 1))),
            ("AccessDenied", submit(form, key="elsewhere")),
            ("AccessDenied", submit(form, acl="public-read")),
            ("AccessDenied", submit(form, **{"Content-Type": "image/png,text/html"})),
            ("AccessDenied", submit(form | {"url": f"/{other}"})),
            ("AccessDenied", submit(self.form(lifetime_s=-1))),
            ("AccessDenied", submit(form | {"fields": {"key": "a"}})),
            ("SignatureDoesNotMatch", submit(form, policy=self.form()["fields"]["policy"])),
            ("MaxPostPreDataLengthExceededError", submit(form, **{"x-ignore-a": "x" * 21_000})),
            ("NotImplemented", submit(self.form(**{"X-Amz-Object-Lock-Mode": "COMPLIANCE"}))),
        ]:
            self.assertEqual(reply.code, code, reply.body)
        body, kind = encode_multipart_formdata(form["fields"] | {"file": ("a", b"cut short")})
        self.assertEqual(send("POST", form["url"], body[:-42], {"Content-Type": kind}).code, "MalformedPOSTRequest")
        self.assertEqual(os.listdir(self.directory), [])


class PublicObjects(BucketTest):
    def public(self) -> list[str]:
        """Returns the keys that anybody can read. The empty key stands for the listing."""
        return [key for key in ["", *self.keys()] if send("GET", f"/{self.bucket}/{key}").status == 200]

    def test_an_acl_publishes_one_object_until_it_is_replaced(self) -> None:
        self.put("put", ACL="public-read")
        self.copy("put", "copied", ACL="public-read")
        self.copy("put", "private")
        upload = self.start_upload("parts", ACL="public-read")
        complete(upload, upload_parts(upload, [b"data"]))
        self.assertEqual(self.public(), ["copied", "parts", "put"])
        self.assertEqual(send("GET", f"/{self.bucket}/missing").code, "AccessDenied")
        self.assertEqual(send("GET", f"/{self.bucket}/put?tagging").code, "AccessDenied")
        acl = s3.get_object_acl(**self.at("put"))
        s3.put_object_acl(**self.at("private"), AccessControlPolicy={name: acl[name] for name in ["Grants", "Owner"]})
        s3.put_object_acl(**self.at("copied"), ACL="private")
        self.put("put")
        self.assertEqual(self.public(), ["parts", "private"])

    def test_a_public_bucket_takes_private_uploads_but_hides_no_object(self) -> None:
        s3.put_bucket_acl(Bucket=self.bucket, ACL="public-read")
        self.put("a", ACL="private")
        with self.refused("NotImplemented"):
            s3.put_object_acl(**self.at("a"), ACL="private")
        self.assertEqual(self.public(), ["", "a"])

    def test_a_bucket_can_be_created_without_acls(self) -> None:
        s3.create_bucket(Bucket=f"{self.bucket}-owned", ObjectOwnership="BucketOwnerEnforced")
        with self.refused("AccessControlListNotSupported"):
            s3.put_object(Bucket=f"{self.bucket}-owned", Key="a", ACL="public-read")

    def test_a_policy_is_enforced_whole_or_refused(self) -> None:
        def set_policy(*statements: dict[str, Any]) -> None:
            policy = {"Version": "2012-10-17", "Statement": statements}
            s3.put_bucket_policy(Bucket=self.bucket, Policy=json.dumps(policy))

        for key in ["media/a.png", "media/b.txt", "secret.png"]:
            self.put(key)
        arn = f"arn:aws:s3:::{self.bucket}"
        pictures = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": f"{arn}/media/*.png"}
        set_policy(pictures)
        for code, change in [
            ("NotImplemented", {"Effect": "Deny"}),
            ("NotImplemented", {"Condition": {"IpAddress": {"aws:SourceIp": "192.0.2.0/24"}}}),
            ("NotImplemented", {"Action": ["s3:GetObject", "s3:PutObject"]}),
            ("NotImplemented", {"Principal": {"AWS": "arn:aws:iam::1:root"}}),
            ("MalformedPolicy", {"Resource": f"{arn}-other/*"}),
        ]:
            with self.subTest(change), self.refused(code):
                set_policy(pictures | {"Resource": f"{arn}/*"}, pictures | change)
        self.assertEqual(json.loads(s3.get_bucket_policy(Bucket=self.bucket)["Policy"])["Statement"], [pictures])
        self.assertEqual(self.public(), ["media/a.png"])
        set_policy(pictures | {"Principal": {"AWS": ["*"]}, "Action": ["s3:ListBucket"], "Resource": [arn]})
        self.assertEqual(self.public(), [""])
        s3.delete_bucket_policy(Bucket=self.bucket)
        self.assertEqual(self.public(), [])


class Lifecycle(BucketTest):
    def test_a_rule_expires_its_objects(self) -> None:
        tagged = {"And": {"Prefix": "old/", "Tags": [{"Key": "deleted", "Value": "true"}]}}
        rules = [
            {"ID": "past", "Status": "Enabled", "Filter": tagged, "Expiration": {"Date": "2020-01-01"}},
            {"ID": "off", "Status": "Disabled", "Filter": {}, "Expiration": {"Date": "2020-01-01"}},
            {"ID": "week", "Status": "Enabled", "Filter": {"Prefix": "new/"}, "Expiration": {"Days": 7}},
        ]
        self.put("old/kept")
        for key in ["new/a", "old/a/b"]:
            self.put(key, Tagging="deleted=true")
        s3.put_bucket_lifecycle_configuration(Bucket=self.bucket, LifecycleConfiguration={"Rules": rules})
        self.assertEqual(s3.get_bucket_lifecycle_configuration(Bucket=self.bucket)["Rules"][2], rules[2])
        self.assertRegex(self.head("new/a")["Expiration"], '^expiry-date=".* 00:00:00 GMT", rule-id="week"$')
        wait_for("the object to expire", lambda: "old/a/b" not in self.keys())
        self.assertEqual(self.keys(), ["new/a", "old/kept"])

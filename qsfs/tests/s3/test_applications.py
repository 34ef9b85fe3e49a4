"""Further clients with their default settings, a browser, and the content management system Wagtail."""

import html
import io
import os
import queue
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import urlsplit

import test_programs
from gateway import ENDPOINT, OWNER, PATIENCE_S, BucketTest, run, s3, send
from PIL import Image

WAGTAIL_UPLOAD = """
from django.contrib.auth.models import User
from django.test import Client
from wagtail.images.models import Image
browser = Client()
browser.force_login(User.objects.create_superuser("editor"))
with open("picture.png", "rb") as file:
    assert browser.post("/admin/images/add/", {"title": "picture", "file": file}).status_code == 302
print(Image.objects.get().get_rendition("width-20").url)
"""


def picture() -> bytes:
    file = io.BytesIO()
    Image.effect_noise((64, 48), 50).save(file, "PNG")
    return file.getvalue()


class Clients(test_programs.TreeTest):
    def test_s3cmd_syncs_publishes_and_presigns(self) -> None:
        def s3cmd(*arguments: str | Path) -> str:
            host = urlsplit(ENDPOINT).netloc
            key = [f"--access_key={OWNER['id']}", f"--secret_key={OWNER['secret']}"]
            return run("s3cmd", "--no-ssl", f"--host={host}", f"--host-bucket={host}", *key, *arguments)

        remote = f"s3://{self.bucket}"
        self.assertIn(remote, s3cmd("ls"))
        s3cmd("sync", f"{self.source}/", remote)
        s3cmd("sync", f"{remote}/", f"{self.restored}/")
        self.assert_is_source(self.restored)
        s3cmd("info", remote)
        s3cmd("mv", f"{remote}/a-b", f"{remote}/moved")
        self.assertEqual(send("GET", s3cmd("signurl", f"{remote}/moved", "+60").strip()).status, 200)
        s3cmd("setacl", "--acl-public", f"{remote}/moved")
        self.assertEqual(send("GET", f"/{self.bucket}/moved").status, 200)
        s3cmd("rb", "--recursive", "--force", remote)
        self.assertFalse(self.directory.exists())

    def test_s5cmd_moves_keys_with_spaces_and_pluses(self) -> None:
        for name in ["x y", "x+y"]:
            (self.source / name).write_text(name)
        remote = f"s3://{self.bucket}"
        for arguments in [
            ["cp", f"{self.source}/", f"{remote}/first/"],
            ["mv", f"{remote}/first/*", f"{remote}/second/"],
            ["cp", f"{remote}/second/*", f"{self.restored}/"],
            ["rm", f"{remote}/*"],
        ]:
            run("s5cmd", "--endpoint-url", ENDPOINT, "--retry-count=0", *arguments)
        self.assert_is_source(self.restored)
        self.assertEqual(os.listdir(self.directory), [])

    def test_both_sdks_for_javascript_upload_and_presign(self) -> None:
        run("node", "sdks.js", self.bucket)
        self.assertEqual(self.keys(), [])


class Applications(BucketTest):
    def test_a_browser_uploads_a_form_and_shows_the_public_picture(self) -> None:
        pages: dict[str, str] = {}
        reports: queue.Queue[str] = queue.Queue()

        class Application(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                if self.path.startswith("/width"):
                    reports.put(self.path)
                self.send_response(200)
                self.send_header("Content-Type", "text/html; charset=utf-8")
                self.end_headers()
                self.wfile.write(pages.get(urlsplit(self.path).path, "").encode())

        server = ThreadingHTTPServer(("127.0.0.1", 0), Application)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        origin, data = f"http://127.0.0.1:{server.server_port}", picture()
        fields = {"acl": "public-read", "Content-Type": "image/png", "success_action_redirect": f"{origin}/show"}
        form = s3.generate_presigned_post(self.bucket, "${filename}", fields, [{k: v} for k, v in fields.items()])
        inputs = "".join(f'<input name="{name}" value="{html.escape(text)}">' for name, text in form["fields"].items())
        pages["/"] = f"""
            <form action="{form["url"]}" method="post" enctype="multipart/form-data">
            {inputs}<input type="file" name="file"></form>
            <script>
            const chosen = new DataTransfer();
            chosen.items.add(new File([new Uint8Array({list(data)})], "my café.png"));
            document.forms[0].file.files = chosen.files;
            document.forms[0].submit();
            </script>"""
        report = "fetch('/width/' + this.naturalWidth)"
        pages["/show"] = f'<img src="{ENDPOINT}/{self.bucket}/my café.png" onload="{report}" onerror="{report}">'
        options = ["--headless", "--disable-gpu", "--no-first-run", "--no-proxy-server"]
        options += ["--disable-background-networking"]
        options += ["--disable-component-update", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]
        options += [f"--user-data-dir={Path.home() / 'browser'}", *(["--no-sandbox"] if os.geteuid() == 0 else [])]
        quiet = subprocess.DEVNULL
        with subprocess.Popen(["chromium", *options, origin], stdout=quiet, stderr=quiet) as browser:
            try:
                self.assertEqual(reports.get(timeout=PATIENCE_S), "/width/64")
            finally:
                browser.terminate()
        self.assert_holds("my café.png", data)

    def test_wagtail_stores_an_upload_and_serves_it_resized(self) -> None:
        site = self.scratch()
        run("wagtail", "start", "example", site)
        storage = {"BACKEND": "storages.backends.s3.S3Storage", "OPTIONS": {"bucket_name": self.bucket}}
        with open(site / "example/settings/dev.py", "a") as settings:
            settings.write(f"\nSTORAGES['default'] = {storage!r}\n")
        (site / "picture.png").write_bytes(picture())
        run("python3", "manage.py", "migrate", cwd=site, patience_s=4 * PATIENCE_S)
        url = run("python3", "manage.py", "shell", "--command", WAGTAIL_UPLOAD, cwd=site).splitlines()[-1]
        self.assertEqual(Image.open(io.BytesIO(send("GET", url).body)).size, (20, 15))
        self.assert_holds("original_images/picture.png", (site / "picture.png").read_bytes())

// Stores, copies, presigns and removes objects with both SDKs for JavaScript. `test_applications.py` runs this.
const assert = require("node:assert");
const { randomBytes } = require("node:crypto");
const { Readable } = require("node:stream");
const v2 = require("aws-sdk");
const v3 = require("@aws-sdk/client-s3");
const { Upload } = require("@aws-sdk/lib-storage");
const { createPresignedPost } = require("@aws-sdk/s3-presigned-post");
const { getSignedUrl } = require("@aws-sdk/s3-request-presigner");

const Bucket = process.argv[2];
const endpoint = process.env.AWS_ENDPOINT_URL;
const Key = "a b+é.png";
const large = randomBytes(6 << 20);

async function ok(url, options) {
  const reply = await fetch(url, options);
  const body = Buffer.from(await reply.arrayBuffer());
  assert(reply.ok, `${url}: ${body}`);
  return body;
}

async function useLinks(putUrl, getUrl, { url, fields }) {
  await ok(putUrl, { method: "PUT", body: "put", headers: { "Content-Type": "image/png" } });
  assert.equal(await ok(getUrl), "put");
  const body = new FormData();
  Object.entries(fields).forEach(([name, value]) => body.append(name, value));
  body.append("file", new Blob(["posted"]));
  await ok(url, { method: "POST", body });
  assert.equal(await ok(getUrl), "posted");
}

async function withVersion2(options) {
  const s3 = new v2.S3({ endpoint, s3ForcePathStyle: true, ...options });
  const uploaded = await s3.upload({ Bucket, Key, Body: large, ACL: "public-read" }).promise();
  assert(large.equals(await ok(uploaded.Location)));
  await s3.copyObject({ Bucket, Key: "copy", CopySource: encodeURIComponent(`${Bucket}/${Key}`) }).promise();
  await useLinks(
    s3.getSignedUrl("putObject", { Bucket, Key, ContentType: "image/png", ACL: "public-read" }),
    s3.getSignedUrl("getObject", { Bucket, Key, ResponseContentDisposition: 'inline; filename="a b"' }),
    s3.createPresignedPost({ Bucket, Fields: { key: Key } }),
  );
  const { Contents } = await s3.listObjectsV2({ Bucket }).promise();
  await s3.deleteObjects({ Bucket, Delete: { Objects: Contents.map(({ Key }) => ({ Key })) } }).promise();
  assert.equal((await s3.listObjectsV2({ Bucket }).promise()).KeyCount, 0);
}

async function withVersion3() {
  const client = new v3.S3({ region: "us-east-1" });
  await new Upload({ client, params: { Bucket, Key, Body: large } }).done();
  assert(large.equals(await (await client.getObject({ Bucket, Key })).Body.transformToByteArray()));
  await client.putObject({ Bucket, Key, Body: Readable.from([large]), ContentLength: large.length });
  await useLinks(
    await getSignedUrl(client, new v3.PutObjectCommand({ Bucket, Key, ContentType: "image/png", ACL: "private" })),
    await getSignedUrl(client, new v3.GetObjectCommand({ Bucket, Key })),
    await createPresignedPost(client, { Bucket, Key, Conditions: [["content-length-range", 0, 9]] }),
  );
  await client.deleteObjects({ Bucket, Delete: { Objects: [{ Key }] } });
}

withVersion2({})
  .then(() => withVersion2({ signatureVersion: "v4" }))
  .then(withVersion3);

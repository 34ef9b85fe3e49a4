//! Answers one HTTP request: does what s3s does not do, and passes the request on.

use crate::allowance::{Allowance, HeldBytes, Share};
use crate::api::UNCHANGED_TYPE_HEADER;
use crate::connections::{BusyConnection, Connection};
use crate::cors::{self, CORS_XATTR};
use crate::error::custom;
use crate::error::with_allowed_message;
use crate::metadata::ENCRYPTION_HEADER;
use crate::protocol::headers::header;
use crate::protocol::url::{Query, parse_path};
use crate::protocol::xml;
use crate::request::{RequestTarget, VerifiedRequest};
use crate::store::ObjectStore;
use crate::{form, guard};
use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_RANGE, CONTENT_TYPE, EXPECT, ORIGIN, VARY};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use http_body::Body as _;
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::Incoming;
use qsfs_fs::namespace::Ino;
use qsfs_proto::internal::GATEWAY_CLUSTER_HEADER;
use qsfs_zstor::id::ClusterId;
use s3s::auth::SimpleAuth;
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::{HttpResponse, S3Result, s3_error};
use std::io;
use std::sync::Arc;
use std::time::Instant;

/// Load balancers ask for this path. No bucket can have its name.
const READY_PATH: &str = "/_ready";
/// The limit on the requests in progress. Each needs only the buffers of its connection.
const REQUESTS_MAX: u32 = 512;
/// The parser of a form has buffers of its own, so a form counts as this many requests.
const FORM_REQUESTS: u32 = 3;
/// The limit on the memory for the XML of all requests and answers.
const XML_ROOM_BYTES: u32 = 24 << 20;
/// The memory for making one page of a list, and for each byte of XML that is read.
const PAGE_BYTES: u32 = 4 << 20;
const BYTES_PER_XML_BYTE: u32 = 16;

/// As at AWS, their answers say that the bytes are encrypted.
const OPERATIONS_ON_BYTES: [&str; 8] = [
    "GetObject",
    "HeadObject",
    "PutObject",
    "CopyObject",
    "CreateMultipartUpload",
    "UploadPart",
    "UploadPartCopy",
    "CompleteMultipartUpload",
];

/// The place of a request among those in progress.
type Turn = (Share, BusyConnection);

/// What a request holds until its answer is sent.
#[derive(Default)]
struct Admission {
    request: Option<Arc<VerifiedRequest>>,
    turn: Option<Turn>,
    xml_room: Option<Share>,
}

/// The domains below which a host name stands for a bucket. With any other host, the path has the bucket.
struct BucketDomains(Vec<String>);

impl BucketDomains {
    fn bucket_of(&self, host: &str) -> Option<String> {
        let name = host
            .split(':')
            .next()?
            .trim_end_matches('.')
            .to_ascii_lowercase();
        let rests = self.0.iter().filter_map(|domain| name.strip_suffix(domain));
        let rest = rests
            .filter(|rest| rest.is_empty() || rest.ends_with('.'))
            .min_by_key(|rest| rest.len())?;
        rest.strip_suffix('.').map(str::to_owned)
    }
}

pub(crate) struct HttpService {
    store: ObjectStore,
    domains: BucketDomains,
    has_tls: bool,
    cluster: Option<HeaderValue>,
    requests: Allowance,
    xml_room: Allowance,
    s3: S3Service,
}

impl HttpService {
    pub(crate) fn new(
        store: ObjectStore,
        domains: &[String],
        has_tls: bool,
        cluster: Option<ClusterId>,
    ) -> Self {
        let mut builder = S3ServiceBuilder::new(store.clone());
        // s3s gets no signatures, but without a source of keys it would skip the check of access.
        builder.set_auth(SimpleAuth::new());
        builder.set_access(store.clone());
        let mut config = S3Config::default();
        // The gateway keeps the body of an upload from s3s, and knows its length and its limit itself.
        config.put_object_max_size = None;
        config.normalize_content_length = false;
        // The guard and s3s must find the same operation, so the parameter `x-id` may not choose another.
        config.operation_id_routing = false;
        builder.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
        for status in ["500", "503", "507"] {
            qsfs_metrics::s3_responses(status, 0);
        }
        for kind in ["object", "upload"] {
            qsfs_metrics::s3_expired(kind, 0);
        }
        Self {
            store,
            domains: BucketDomains([domains, &["localhost".to_owned()]].concat()),
            has_tls,
            cluster: cluster.and_then(|id| id.to_string().try_into().ok()),
            requests: Allowance::new(REQUESTS_MAX),
            xml_room: Allowance::new(XML_ROOM_BYTES),
            s3: builder.build(),
        }
    }

    pub(crate) async fn answer(
        &self,
        request: Request<Incoming>,
        connection: &Arc<Connection>,
    ) -> Response<UnsyncBoxBody<Bytes, io::Error>> {
        let begun = Instant::now();
        let (head, body) = request.into_parts();
        let host_bucket =
            header(&head.headers, "host").and_then(|host| self.domains.bucket_of(host));
        if host_bucket.is_none() && head.uri.path() == READY_PATH {
            let status = match self.store.mount.link_problem().is_none() {
                true => StatusCode::OK,
                false => StatusCode::SERVICE_UNAVAILABLE,
            };
            return empty(status).map(|body| with_turn(body, None));
        }
        let is_empty = body.is_end_stream();
        let cors = self.cors_headers(&head, host_bucket.as_deref()).await;
        let mut admission = Admission::default();
        let outcome = match head.method {
            Method::OPTIONS => preflight(&head, cors.is_some()),
            _ => {
                self.serve((&head, body), host_bucket, connection, &mut admission)
                    .await
            }
        };
        let outcome = outcome.or_else(|error| with_allowed_message(error).to_http_response());
        let mut response = outcome.unwrap_or_else(|_| empty(StatusCode::INTERNAL_SERVER_ERROR));
        let Admission {
            request,
            turn,
            xml_room,
        } = admission;
        let operation = request.as_ref().and_then(|request| request.operation.get());
        let operation = operation.map_or("Other", String::as_str);
        correct(operation, &mut response, xml_room);
        let status = response.status();
        let headers = response.headers_mut();
        headers.extend(cors.unwrap_or_default());
        headers.insert(VARY, ORIGIN.into());
        if let Some(cluster) = &self.cluster
            && request
                .as_ref()
                .is_some_and(|request| request.key.is_some())
        {
            headers.insert(GATEWAY_CLUSTER_HEADER, cluster.clone());
        }
        // hyper ends a connection whose body was not read, and the client must know that before its next request. A
        // client that has waited in vain for "100 Continue" may be out of step with its connection too.
        if (!is_empty && status.as_u16() >= 400) || (is_empty && head.headers.contains_key(EXPECT))
        {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        tracing::debug!(operation, %status, "answered an S3 request");
        qsfs_metrics::requests("s3", operation).observe(begun.elapsed().as_secs_f64());
        qsfs_metrics::s3_responses(status.as_str(), 1);
        response.map(|body| with_turn(body, turn))
    }

    async fn serve(
        &self,
        (head, body): (&Parts, Incoming),
        host_bucket: Option<String>,
        connection: &Arc<Connection>,
        admission: &mut Admission,
    ) -> S3Result<HttpResponse> {
        guard::check_size(&head.headers, head.uri.query())?;
        let target = RequestTarget {
            path: parse_path(host_bucket.as_deref(), head.uri.path())?,
            query: Query::parse(head.uri.query()),
            host_bucket,
            url: self.url_of(head),
        };
        let (request, form_answer) = match form::boundary(head, &target) {
            None => (
                VerifiedRequest::new(&self.store, head, target, body).await?,
                None,
            ),
            Some(boundary) => {
                let (request, answer) = form::verify(&self.store, target, body, boundary).await?;
                (request, Some(answer))
            }
        };
        let request = admission.request.insert(Arc::new(request));
        let has_key = request.has_right();
        let requests = form_answer.as_ref().map_or(1, |_| FORM_REQUESTS);
        admission.turn = Some((
            self.requests.take(requests, has_key).await?,
            connection.set_busy(),
        ));
        if let Some(bytes @ 1..) = xml_bytes(request) {
            admission.xml_room = Some(self.xml_room.take(bytes, has_key).await?);
        }
        let answer = self.s3.call(request.for_s3s().await?).await;
        let mut response = answer.map_err(|_| unanswered(request))?;
        if let Some(answer) = form_answer.filter(|_| response.status().is_success()) {
            answer.apply(&request.target, &mut response);
        }
        Ok(response)
    }

    fn url_of(&self, head: &Parts) -> String {
        let has_tls = self.has_tls || header(&head.headers, "x-forwarded-proto") == Some("https");
        let scheme = if has_tls { "https" } else { "http" };
        format!(
            "{scheme}://{}{}",
            header(&head.headers, "host").unwrap_or_default(),
            head.uri.path()
        )
    }

    async fn cors_headers(&self, head: &Parts, host_bucket: Option<&str>) -> Option<HeaderMap> {
        head.headers.get(ORIGIN)?;
        let name = host_bucket.or(head.uri.path().split('/').nth(1));
        let name = name.filter(|name| crate::is_bucket_name(name))?;
        let bucket = self
            .store
            .directory(Ino::ROOT, name.as_bytes())
            .await
            .ok()??;
        let rules: Vec<_> = self.store.xattr(bucket.ino, CORS_XATTR).await.ok()??;
        cors::allow(&rules, &head.method, &head.headers)
    }
}

/// Returns the error for a request to which s3s could give no answer. It fails to refuse a parameter with a control
/// character, because its message repeats the parameter.
fn unanswered(request: &VerifiedRequest) -> s3s::S3Error {
    match (request.parameters()).find(|(_, value)| !value.chars().all(xml::is_allowed)) {
        Some((name, _)) => s3_error!(InvalidArgument, "The parameter {:?} is not valid.", name),
        None => s3_error!(InternalError),
    }
}

/// Returns the memory that the XML of a request and of its answer can take, if that is much.
fn xml_bytes(request: &VerifiedRequest) -> Option<u32> {
    let RequestTarget { path, query, .. } = &request.target;
    let may_list = match path.as_object() {
        Some(_) => {
            request.has_right() && query.get("uploadId").or(query.get("attributes")).is_some()
        }
        None => true,
    };
    match request.method {
        Method::GET => may_list.then_some(PAGE_BYTES),
        _ => Some((request.document_bytes()? * BYTES_PER_XML_BYTE).min(XML_ROOM_BYTES / 2)),
    }
}

/// Corrects the answers in which s3s differs from AWS. XML keeps as much of its room as it needs.
fn correct(operation: &str, response: &mut HttpResponse, mut room: Option<Share>) {
    if response.status() == StatusCode::OK && response.headers().contains_key(CONTENT_RANGE) {
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    }
    if response.status().is_success() && OPERATIONS_ON_BYTES.contains(&operation) {
        response
            .headers_mut()
            .insert(ENCRYPTION_HEADER, HeaderValue::from_static("AES256"));
    }
    if let Some(kind) = response.headers_mut().remove(UNCHANGED_TYPE_HEADER) {
        response.headers_mut().insert(CONTENT_TYPE, kind);
    }
    // The bytes of objects are streams.
    let Some(sent) = response
        .body()
        .bytes()
        .filter(|sent| sent.starts_with(b"<?xml"))
    else {
        return;
    };
    let mut xml = xml::well_formed(&String::from_utf8_lossy(&sent));
    if operation == "GetObjectAttributes" {
        // Only this answer has an ETag without quotation marks.
        xml = xml
            .replace("<ETag>\"", "<ETag>")
            .replace("\"</ETag>", "</ETag>");
    }
    if let Some(room) = &mut room {
        room.shrink_to(xml.len());
    }
    *response.body_mut() = Bytes::from_owner(HeldBytes(xml.into_bytes(), room)).into();
    response
        .headers_mut()
        .entry(CONTENT_TYPE)
        .or_insert(HeaderValue::from_static("application/xml"));
}

/// Returns a body that keeps the turn of its request until it is dropped.
fn with_turn(body: s3s::Body, turn: Option<Turn>) -> UnsyncBoxBody<Bytes, io::Error> {
    let keeping = move |error| {
        let _turn = &turn;
        io::Error::other(error)
    };
    body.map_err(keeping).boxed_unsync()
}

fn empty(status: StatusCode) -> HttpResponse {
    let mut response = HttpResponse::default();
    *response.status_mut() = status;
    response
}

fn preflight(head: &Parts, is_allowed: bool) -> S3Result<HttpResponse> {
    if !head.headers.contains_key(ORIGIN) || !head.headers.contains_key(cors::REQUEST_METHOD) {
        Err(s3_error!(
            InvalidRequest,
            "OPTIONS needs the headers Origin and Access-Control-Request-Method."
        ))
    } else if is_allowed {
        Ok(empty(StatusCode::OK))
    } else {
        Err(custom(
            StatusCode::FORBIDDEN,
            "AccessForbidden",
            "No CORS rule of the bucket allows this request.",
        ))
    }
}

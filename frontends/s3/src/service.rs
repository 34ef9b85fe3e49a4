//! Answers one HTTP request: does what s3s does not do, and passes the request on.

use crate::cors::{self, CORS_XATTR};
use crate::error::custom;
use crate::metadata::header;
use crate::store::ObjectStore;
use crate::{guard, request_body};
use http::header::{CONNECTION, CONTENT_RANGE, EXPECT, ORIGIN, VARY};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode};
use http_body::Body as _;
use hyper::body::Incoming;
use qsfs_fs::namespace::Ino;
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::host::{S3Host, VirtualHost};
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::{HttpResponse, S3Result, s3_error};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

/// Load balancers ask for this path. No bucket can have its name.
const READY_PATH: &str = "/_ready";

/// Gets the name of a request's operation once s3s has found it.
#[derive(Clone, Default)]
pub(crate) struct OperationName(pub(crate) Arc<OnceLock<String>>);

/// The domains below which a host name stands for a bucket. With any other host, the path has the bucket.
#[derive(Clone)]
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

impl S3Host for BucketDomains {
    fn parse_host_header<'a>(&'a self, host: &'a str) -> S3Result<VirtualHost<'a>> {
        Ok(match self.bucket_of(host) {
            Some(bucket) => VirtualHost::new(host).with_bucket(bucket),
            None => VirtualHost::new(host),
        })
    }
}

pub(crate) struct HttpService {
    store: ObjectStore,
    domains: BucketDomains,
    s3: S3Service,
}

impl HttpService {
    pub(crate) fn new(store: ObjectStore, domains: &[String]) -> Self {
        let domains = BucketDomains([domains, &["localhost".to_owned()]].concat());
        let mut config = S3Config::default();
        config.xml_max_body_size = guard::XML_BYTES_MAX;
        let mut builder = S3ServiceBuilder::new(store.clone());
        builder.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
        builder.set_host(domains.clone());
        builder.set_auth(store.clone());
        builder.set_access(store.clone());
        for status in ["500", "503", "507"] {
            qsfs_metrics::s3_responses(status, 0);
        }
        Self {
            store,
            domains,
            s3: builder.build(),
        }
    }

    pub(crate) async fn answer(&self, request: Request<Incoming>) -> HttpResponse {
        let begun = Instant::now();
        let (mut head, body) = request.into_parts();
        let host_bucket =
            header(&head.headers, "host").and_then(|host| self.domains.bucket_of(host));
        if host_bucket.is_none() && head.uri.path() == READY_PATH {
            let is_ready = self.store.mount.report().problem.is_empty();
            return empty(if is_ready {
                StatusCode::OK
            } else {
                StatusCode::SERVICE_UNAVAILABLE
            });
        }
        let operation = OperationName::default();
        head.extensions.insert(operation.clone());
        let expects_continue = head.headers.contains_key(EXPECT);
        let is_empty = body.is_end_stream();
        let cors = self.cors_headers(&head, host_bucket).await;
        let outcome = match head.method {
            Method::OPTIONS => preflight(&head, cors.is_some()),
            _ => self.pass_on(head, body).await,
        };
        let outcome = outcome.or_else(|error| error.to_http_response());
        let mut response = outcome.unwrap_or_else(|_| empty(StatusCode::INTERNAL_SERVER_ERROR));
        let operation = operation.0.get().map_or("Other", String::as_str);
        correct(operation, &mut response);
        let status = response.status();
        let headers = response.headers_mut();
        headers.extend(cors.unwrap_or_default());
        headers.insert(VARY, ORIGIN.into());
        // hyper ends a connection whose body was not read, and the client must know that before its next request. A
        // client that has waited in vain for "100 Continue" may be out of step with its connection too.
        if (!is_empty && !status.is_success()) || (is_empty && expects_continue) {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        tracing::debug!(operation, %status, "answered an S3 request");
        qsfs_metrics::requests("s3", operation).observe(begun.elapsed().as_secs_f64());
        qsfs_metrics::s3_responses(status.as_str(), 1);
        response
    }

    async fn pass_on(&self, mut head: Parts, body: Incoming) -> S3Result<HttpResponse> {
        guard::admit(&mut head)?;
        let body = request_body::limited(body, &head.headers);
        self.s3
            .call(Request::from_parts(head, body))
            .await
            .map_err(|_| s3_error!(InternalError))
    }

    async fn cors_headers(&self, head: &Parts, host_bucket: Option<String>) -> Option<HeaderMap> {
        head.headers.get(ORIGIN)?;
        let name = host_bucket.as_deref().or(head.uri.path().split('/').nth(1));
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

/// Corrects the answers in which s3s differs from AWS.
fn correct(operation: &str, response: &mut HttpResponse) {
    match operation {
        "GetObject" | "HeadObject" if response.headers().contains_key(CONTENT_RANGE) => {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        // Only this answer has an ETag without quotation marks.
        "GetObjectAttributes" if let Some(xml) = response.body().bytes() => {
            let xml = String::from_utf8_lossy(&xml).replace("<ETag>\"", "<ETag>");
            *response.body_mut() = xml.replace("\"</ETag>", "</ETag>").into();
        }
        _ => {}
    }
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

//! Sends the requests of `object_store`: with a checksum, through the send windows, and again after a failure.
//!
//! Every attempt is signed anew, because a signature is valid for 15 minutes and an upload may take longer. Deadlines
//! are on silence. Redirections are not followed, so no request goes to a server that the user has not named.

use super::credentials::BucketAccess;
use super::fault::{BucketFault, FaultCause};
use super::{READ_BYTES_MAX, Uplink};
use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use http::{HeaderValue, Method, Request, Response, Uri, header};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use md5::{Digest as _, Md5};
use object_store::ClientOptions;
use object_store::aws::AwsAuthorizer;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody,
    HttpResponse, HttpService,
};
use parking_lot::Mutex;
use qsfs_link::Class;
use qsfs_proto::backoff::Backoff;
use qsfs_proto::internal::{GATEWAY_CLUSTER_HEADER, HttpConnection, HttpServer, ServerTrust};
use qsfs_zstor::id::ClusterId;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// An attempt fails when no byte was sent or received for this long.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// The attempts of one request. Their pauses add up to about four minutes.
const ATTEMPTS_MAX: u32 = 14;
/// The same while the server has never answered, so that a wrong address is reported soon.
const FIRST_ATTEMPTS_MAX: u32 = 5;
/// The same for a failure to deliver a range of an object. Its reader then looks whether other files are delivered.
const RANGE_ATTEMPTS_MAX: u32 = 4;
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// An unused connection is given up before most servers close it.
const IDLE_MAX: Duration = Duration::from_secs(15);
const IDLE_CONNECTIONS_MAX: usize = 16;
/// The rate limit admits an upload in parts of this size.
const FRAME_BYTES: usize = 32 << 10;

type PacedBody = StreamBody<BoxStream<'static, Result<Frame<Bytes>, Infallible>>>;
/// When an attempt has last moved a byte.
type LastMove = Arc<Mutex<Instant>>;

type BucketConnection = HttpConnection<PacedBody>;

/// A request, with the hash of its body.
struct PreparedRequest {
    unsigned: HttpRequest,
    body: Vec<Bytes>,
    sha256: aws_lc_rs::digest::Digest,
}

struct SharedHttp {
    access: BucketAccess,
    tls: Option<ServerTrust>,
    uplink: Arc<Uplink>,
    /// The unused connections, each with the time of its last use. All requests go to one host.
    idle: Mutex<Vec<(Instant, BucketConnection)>>,
    has_answered: AtomicBool,
    /// The cluster that the last successful answer has named.
    cluster: Mutex<Option<ClusterId>>,
}

/// The HTTP client for one bucket.
#[derive(Clone)]
pub(super) struct PacedHttp(Arc<SharedHttp>);

impl std::fmt::Debug for PacedHttp {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("PacedHttp").field(&self.0.access).finish()
    }
}

impl PacedHttp {
    pub(super) fn new(access: BucketAccess, tls: Option<ServerTrust>, uplink: Arc<Uplink>) -> Self {
        Self(Arc::new(SharedHttp {
            access,
            tls,
            uplink,
            idle: Mutex::default(),
            has_answered: AtomicBool::new(false),
            cluster: Mutex::default(),
        }))
    }

    /// Returns the cluster of the server, if it is a gateway of QSFS that has answered.
    pub(super) fn cluster(&self) -> Option<ClusterId> {
        *self.0.cluster.lock()
    }
}

impl HttpConnector for PacedHttp {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for PacedHttp {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let answer = async { self.0.send(&prepare(request).await?).await }.await;
        let answer = answer.map_err(|fault| HttpError::new(HttpErrorKind::Unknown, fault))?;
        Ok(answer.map(Into::into))
    }
}

fn unexpected(error: impl ToString) -> BucketFault {
    BucketFault::Unexpected(error.to_string())
}

/// Adds `Content-MD5`, with which the server refuses a damaged upload. Buckets with Object Lock demand it.
async fn prepare(request: HttpRequest) -> Result<PreparedRequest, BucketFault> {
    let (mut head, mut given) = request.into_parts();
    let mut body = Vec::new();
    while let Some(frame) = given.frame().await {
        body.extend(frame.map_err(unexpected)?.into_data().ok());
    }
    let is_upload = head.method == Method::PUT;
    let hashing = tokio::task::spawn_blocking(move || {
        let mut md5 = Md5::new();
        let mut sha256 = aws_lc_rs::digest::Context::new(&aws_lc_rs::digest::SHA256);
        for part in &body {
            md5.update(part);
            sha256.update(part);
        }
        (
            body,
            data_encoding::BASE64.encode(&md5.finalize()),
            sha256.finish(),
        )
    });
    let (body, md5, sha256) = hashing.await.map_err(unexpected)?;
    if is_upload {
        head.headers.insert(
            "content-md5",
            HeaderValue::try_from(md5).map_err(unexpected)?,
        );
    }
    if !head.method.is_safe() {
        let bytes: usize = body.iter().map(Bytes::len).sum();
        head.headers.insert(header::CONTENT_LENGTH, bytes.into());
    }
    let agent = HeaderValue::from_static(concat!("qsfs/", env!("CARGO_PKG_VERSION")));
    head.headers.insert(header::USER_AGENT, agent);
    Ok(PreparedRequest {
        unsigned: Request::from_parts(head, HttpRequestBody::empty()),
        body,
        sha256,
    })
}

/// Describes an error with its causes.
fn network(error: &(dyn std::error::Error + 'static)) -> BucketFault {
    let causes = std::iter::successors(Some(error), |cause| (*cause).source());
    BucketFault::Network(
        causes
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(": "),
    )
}

/// The end of a multipart upload gets its status before the server has joined the parts, so an error may follow that.
fn is_success(request: &PreparedRequest, answer: &Response<Bytes>) -> bool {
    let has_error = || String::from_utf8_lossy(answer.body()).contains("<Error>");
    answer.status().is_success() && !(request.unsigned.method() == Method::POST && has_error())
}

async fn until_silent(moved: &LastMove) {
    loop {
        let deadline = *moved.lock() + SILENCE_MAX;
        if deadline <= Instant::now() {
            return;
        }
        sleep_until(deadline).await;
    }
}

impl SharedHttp {
    async fn send(&self, request: &PreparedRequest) -> Result<Response<Bytes>, BucketFault> {
        let mut backoff = Backoff::new(FIRST_PAUSE, PAUSE_MAX);
        let mut attempts = 0;
        loop {
            let moved = Arc::new(Mutex::new(Instant::now()));
            let outcome = tokio::select! {
                outcome = self.attempt(request, &moved) => outcome,
                () = until_silent(&moved) => Err(BucketFault::Network("the server does not answer".to_owned())),
            };
            self.has_answered
                .fetch_or(outcome.is_ok(), Ordering::Relaxed);
            let (fault, asked_s) = match outcome {
                Ok(answer) if is_success(request, &answer) => {
                    let named = answer.headers().get(GATEWAY_CLUSTER_HEADER);
                    *self.cluster.lock() = named.and_then(|id| id.to_str().ok()?.parse().ok());
                    return Ok(answer);
                }
                Ok(answer) => {
                    let asked = answer.headers().get(header::RETRY_AFTER);
                    let asked_s =
                        asked.and_then(|value| value.to_str().ok()?.trim().parse::<u64>().ok());
                    (BucketFault::of_answer(&answer), asked_s)
                }
                Err(fault) => (fault, None),
            };
            attempts += 1;
            let is_range = request.unsigned.headers().contains_key(header::RANGE);
            let attempts_max = match fault.cause() {
                FaultCause::Failure if is_range => RANGE_ATTEMPTS_MAX,
                FaultCause::Failure | FaultCause::Passing => {
                    match self.has_answered.load(Ordering::Relaxed) {
                        true => ATTEMPTS_MAX,
                        false => FIRST_ATTEMPTS_MAX,
                    }
                }
                _ => 1,
            };
            if attempts >= attempts_max {
                return Err(fault);
            }
            tracing::debug!(%fault, attempts, "a request to the bucket is repeated");
            let pause = backoff.next_pause().mul_f64(rand::random_range(0.5..1.5));
            sleep(pause.max(Duration::from_secs(asked_s.unwrap_or(0)).min(PAUSE_MAX))).await;
        }
    }

    async fn attempt(
        &self,
        request: &PreparedRequest,
        moved: &LastMove,
    ) -> Result<Response<Bytes>, BucketFault> {
        let mut signed = request.unsigned.clone();
        let authorizer = AwsAuthorizer::new(&self.access.key, "s3", &self.access.region);
        authorizer
            .try_authorize(&mut signed, Some(request.sha256.as_ref()))
            .map_err(unexpected)?;
        let (mut head, _) = signed.into_parts();
        let url = std::mem::take(&mut head.uri);
        let authority = url.authority().map_or("", |authority| authority.as_str());
        head.headers.insert(
            header::HOST,
            HeaderValue::from_str(authority).map_err(unexpected)?,
        );
        head.uri = url
            .path_and_query()
            .cloned()
            .map(Uri::from)
            .unwrap_or_default();

        let mut connection = match self.take_idle() {
            Some(connection) => connection,
            None => self.connect(&url).await?,
        };
        connection
            .sender
            .ready()
            .await
            .map_err(|error| network(&error))?;
        let sending = connection
            .sender
            .send_request(Request::from_parts(head, self.paced(&request.body, moved)));
        let (head, mut incoming) = sending.await.map_err(|error| network(&error))?.into_parts();
        let mut body = Vec::new();
        while let Some(frame) = incoming.frame().await {
            *moved.lock() = Instant::now();
            let frame = frame.map_err(|error| network(&error))?;
            body.extend_from_slice(&frame.into_data().unwrap_or_default());
            if body.len() as u64 > READ_BYTES_MAX {
                return Err(unexpected("the answer of the server is too large"));
            }
        }
        // After an error, the server may not have read the whole request.
        if head.status.is_success() {
            let mut idle = self.idle.lock();
            idle.truncate(IDLE_CONNECTIONS_MAX - 1);
            idle.insert(0, (Instant::now(), connection));
        }
        Ok(Response::from_parts(head, body.into()))
    }

    fn take_idle(&self) -> Option<BucketConnection> {
        let mut idle = self.idle.lock();
        idle.retain(|(since, connection)| {
            since.elapsed() < IDLE_MAX && !connection.sender.is_closed()
        });
        (!idle.is_empty()).then(|| idle.remove(0).1)
    }

    fn paced(&self, body: &[Bytes], moved: &LastMove) -> PacedBody {
        let frames_of = |part: &Bytes| -> Vec<Bytes> {
            part.chunks(FRAME_BYTES)
                .map(|frame| part.slice_ref(frame))
                .collect()
        };
        let frames: Vec<Bytes> = body.iter().flat_map(frames_of).collect();
        let uplink = Arc::clone(&self.uplink);
        let moved = Arc::clone(moved);
        let admit = move |frame: Bytes| {
            let uplink = Arc::clone(&uplink);
            let moved = Arc::clone(&moved);
            async move {
                // A wait for our own limit is no silence of the server.
                *moved.lock() = Instant::now() + 10 * SILENCE_MAX;
                uplink.admit(frame.len() as u64).await;
                *moved.lock() = Instant::now();
                Ok(Frame::data(frame))
            }
        };
        StreamBody::new(stream::iter(frames).then(admit).boxed())
    }

    async fn connect(&self, url: &Uri) -> Result<BucketConnection, BucketFault> {
        // Without this check, a missing trust would send the requests in the clear.
        if self.access.is_tls && self.tls.is_none() {
            return Err(unexpected("no certificates are trusted"));
        }
        let server = HttpServer {
            host: url.host().unwrap_or_default().trim_matches(['[', ']']),
            port: url
                .port_u16()
                .unwrap_or(if self.access.is_tls { 443 } else { 80 }),
            trust: self.tls.as_ref().filter(|_| self.access.is_tls),
            class: Some(Class::Push),
        };
        server.connect().await.map_err(|error| network(&error))
    }
}

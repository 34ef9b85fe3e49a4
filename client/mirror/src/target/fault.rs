//! Why a request to a bucket has failed, and what follows from that. Providers give one condition different statuses,
//! so the code of an error decides, and the status only if the code is unknown.

use bytes::Bytes;
use http::{Response, StatusCode};

const ERROR_TEXT_CHARS_MAX: usize = 200;

/// Why a request to a bucket has failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum BucketFault {
    /// The connection has failed.
    #[error("{0}; check the URL of the server, and the network")]
    Network(String),
    /// The server has answered with an error.
    #[error("the server answered {} {code}{}", status.as_u16(), explanation(*status, code, message))]
    Refused {
        /// The status of HTTP.
        status: StatusCode,
        /// The name of the error in S3. It may be empty.
        code: String,
        /// The server's own explanation.
        message: String,
    },
    /// The request or the answer is not what S3 describes.
    #[error("{0}")]
    Unexpected(String),
}

/// What a fault means.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FaultCause {
    /// The server or the connection has failed. Garage also does so for one damaged object.
    Failure,
    /// The request may succeed later: it was one too many, or was damaged on its way.
    Passing,
    /// The key may not do this.
    Denied,
    /// A rule of the bucket keeps the object as it is.
    Locked,
    /// The bucket or the account has reached a limit that does not end by itself.
    Full,
    Missing,
    /// The object must be brought back from an archive before it can be read.
    Archived,
    /// The range begins after the end of the object.
    BeyondEnd,
    Other,
}

fn cause_of(status: StatusCode, code: &str, message: &str) -> FaultCause {
    let message = message.to_lowercase();
    match (code, status.as_u16()) {
        // AWS can send the first code with the status 200, and Wasabi sends the others with 410.
        ("InternalError" | "ConnectionClosed" | "DisconnectError", _) => FaultCause::Failure,
        // Wasabi sends the first code with the status 403.
        (
            "RequestRateLimitExceeded"
            | "SlowDown"
            | "TooManyRequests"
            | "OperationAborted"
            | "RequestTimeout"
            | "BadDigest"
            | "InvalidDigest"
            | "XAmzContentSHA256Mismatch"
            | "IncompleteBody",
            _,
        ) => FaultCause::Passing,
        // R2 sends this code with 403 or 409.
        ("ObjectLockedByBucketPolicy", _) => FaultCause::Locked,
        ("InvalidObjectState", _) => FaultCause::Archived,
        ("NoSuchBucket" | "RequestTimeTooSkewed", _) => FaultCause::Other,
        ("XMinioStorageFull", _) | (_, 507) => FaultCause::Full,
        _ if code.ends_with("QuotaExceeded") => FaultCause::Full,
        // Garage and B2 have no code of their own for that.
        (_, 403) if message.contains("quota") || message.contains("cap exceeded") => {
            FaultCause::Full
        }
        (_, 401 | 403 | 405) => FaultCause::Denied,
        (_, 404) => FaultCause::Missing,
        (_, 416) => FaultCause::BeyondEnd,
        (_, 408 | 409 | 429) => FaultCause::Passing,
        (_, 200 | 500 | 502..) => FaultCause::Failure,
        _ => FaultCause::Other,
    }
}

fn explanation(status: StatusCode, code: &str, message: &str) -> String {
    let advice = match (cause_of(status, code, message), code) {
        (_, "NoSuchBucket") => "; create the bucket, or correct its name",
        (_, "RequestTimeTooSkewed") => "; set the clock of this machine",
        (FaultCause::Archived, _) => {
            "; move the objects back to a storage class that can be read at once"
        }
        (FaultCause::Locked, _) => {
            "; a lock of the bucket keeps this object as it is, until its rule ends"
        }
        (FaultCause::Full, _) => {
            "; raise the quota or the cap at the provider, or free space with a shorter --keep"
        }
        _ if status.is_redirection() || code == "AuthorizationHeaderMalformed" => {
            "; check the region and the URL of the server"
        }
        (FaultCause::Denied, _) => {
            "; check the key, its permissions for this bucket, and the clock of this machine"
        }
        _ => "",
    };
    match message {
        "" => advice.to_owned(),
        message => format!(" ({message}){advice}"),
    }
}

impl BucketFault {
    /// Takes only two elements from the answer, because the others may repeat the request with its token.
    pub(super) fn of_answer(answer: &Response<Bytes>) -> Self {
        let body = String::from_utf8_lossy(answer.body());
        let element = |name: &str| -> String {
            let rest = body.split_once(&format!("<{name}>")).unwrap_or_default().1;
            let text = rest.chars().take_while(|char| *char != '<');
            text.filter(|char| !char.is_control())
                .take(ERROR_TEXT_CHARS_MAX)
                .collect()
        };
        Self::Refused {
            status: answer.status(),
            code: element("Code"),
            message: element("Message"),
        }
    }

    pub(crate) fn cause(&self) -> FaultCause {
        match self {
            Self::Network(_) => FaultCause::Failure,
            Self::Refused {
                status,
                code,
                message,
            } => cause_of(*status, code, message),
            Self::Unexpected(_) => FaultCause::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_code_of_an_error_counts_before_its_status() {
        for (status, code, message, cause) in [
            (403, "RequestRateLimitExceeded", "", FaultCause::Passing),
            (409, "ObjectLockedByBucketPolicy", "", FaultCause::Locked),
            (409, "", "", FaultCause::Passing),
            (200, "InternalError", "", FaultCause::Failure),
            (403, "QuotaExceeded", "", FaultCause::Full),
            (
                403,
                "AccessDenied",
                "Forbidden: Bucket size quota is reached",
                FaultCause::Full,
            ),
            (403, "AccessDenied", "", FaultCause::Denied),
            (404, "NoSuchBucket", "", FaultCause::Other),
        ] {
            let status = StatusCode::from_u16(status).expect("these are statuses of HTTP");
            assert_eq!(cause_of(status, code, message), cause, "{status} {code}");
            assert_eq!(
                explanation(status, code, message).contains("check the key"),
                cause == FaultCause::Denied
            );
        }
    }
}

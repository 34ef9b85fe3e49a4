//! Paths in JSON: a string if the path is UTF-8, otherwise an array of its bytes.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

#[derive(Deserialize)]
#[serde(untagged)]
enum Form {
    Text(PathBuf),
    Bytes(Vec<u8>),
}

pub(super) fn serialize<S: Serializer>(path: &Path, serializer: S) -> Result<S::Ok, S::Error> {
    match path.to_str() {
        Some(text) => text.serialize(serializer),
        None => path.as_os_str().as_bytes().serialize(serializer),
    }
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<PathBuf, D::Error> {
    Ok(match Form::deserialize(deserializer)? {
        Form::Text(path) => path,
        Form::Bytes(bytes) => OsString::from_vec(bytes).into(),
    })
}

#[cfg(test)]
mod tests {
    use crate::control::Request;
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;

    #[test]
    fn paths_of_any_bytes_pass_the_socket() {
        for (name, json) in [
            (&b"caf\xc3\xa9"[..], r#"{"request":"info","path":"café"}"#),
            (b"caf\xe9", r#"{"request":"info","path":[99,97,102,233]}"#),
        ] {
            let request = Request::Info {
                path: OsStr::from_bytes(name).into(),
            };
            let text = serde_json::to_string(&request).expect("any path can be encoded");
            assert_eq!(text, json);
            let read: Request =
                serde_json::from_str(&text).expect("an encoded request can be decoded");
            assert_eq!(read, request);
        }
    }
}

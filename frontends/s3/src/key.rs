//! The key of an object as a path.

use qsfs_fs::filesystem::NAME_BYTES_MAX;
use s3s::{S3Result, s3_error};

/// The greatest length of a key, as at AWS.
pub(crate) const KEY_BYTES_MAX: usize = 1024;

/// A path below a bucket. Joining the names with slashes gives the key again.
#[derive(Debug, Clone)]
pub(crate) struct ObjectPath {
    pub(crate) names: Vec<Vec<u8>>,
    /// Whether the key ends with a slash.
    pub(crate) is_directory: bool,
}

impl ObjectPath {
    /// Refuses a key that a filesystem cannot hold unchanged.
    pub(crate) fn parse(key: &str) -> S3Result<Self> {
        let directory = key.strip_suffix('/');
        let names = directory.unwrap_or(key).split('/').map(|name| match name {
            "" => Err(s3_error!(
                InvalidArgument,
                "A key is a path here, so it cannot begin with `/` or contain `//`."
            )),
            "." | ".." => Err(s3_error!(
                InvalidArgument,
                "A key is a path here, so no part of it can be `.` or `..`."
            )),
            _ if name.contains('\0') => Err(s3_error!(
                InvalidArgument,
                "A key cannot contain the character NUL."
            )),
            _ if name.len() > NAME_BYTES_MAX => Err(s3_error!(
                KeyTooLongError,
                "A key is a path here, so each part between slashes can have at most {} bytes.",
                NAME_BYTES_MAX
            )),
            _ => Ok(name.into()),
        });
        Ok(Self {
            names: names.collect::<S3Result<_>>()?,
            is_directory: directory.is_some(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_key_is_refused_or_is_a_path_below_the_bucket_that_gives_it_back(key in "[a./\\x00ä]{0,8}") {
            if let Ok(path) = ObjectPath::parse(&key) {
                let mut joined = path.names.join(&b'/');
                joined.extend(path.is_directory.then_some(b'/'));
                prop_assert_eq!(joined, key.as_bytes());
                prop_assert!(path.names.iter().all(|name| !b"..".starts_with(name) && !name.contains(&0)));
            }
        }
    }
}

//! Options of `qsfs agent join` and `qsfs agent serve`, and their parsing.

use qsfs_zstor::id::{LocationName, NodeName};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;

#[doc(hidden)]
pub use crate::compat::options::*;

/// Smallest capacity of a backend in bytes. Less would not hold even a few pieces.
pub const CAPACITY_BYTES_MIN: u64 = 16 << 20;

/// Options of [`join`](fn@crate::join).
pub struct AgentJoinOptions {
    /// Join token, as printed by `qsfs metad bootstrap` or `qsfs token create --role agent`.
    pub token: String,
    /// Name of this node, unique in its location.
    pub name: NodeName,
    /// Location of this node.
    pub location: LocationName,
    /// Address on which the backends are served. With port 0 a free port is chosen and saved.
    pub listen: SocketAddr,
    /// `host:port` at which others reach `listen`, if it differs.
    pub advertise: Option<String>,
    /// Data directory for identity, configuration and scrub progress. It holds no shards.
    pub data: PathBuf,
    /// Directories that become backends.
    pub backends: Vec<BackendSpec>,
    /// Namespaces of separately run 0-db servers that become backends.
    pub attach: Vec<AttachSpec>,
}

/// Options of [`serve`](fn@crate::serve).
#[derive(Debug, Clone, Default)]
pub struct AgentServeOptions {
    /// Data directory of an agent that has joined.
    pub data: PathBuf,
    /// New address on which the backends are served; it is saved.
    pub listen: Option<SocketAddr>,
    /// New `host:port` at which others reach the backends; it is saved.
    pub advertise: Option<String>,
}

/// Why an option is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OptionError {
    /// A backend without `=`, or with a URL in the place of its directory.
    #[error("{0:?} is not a backend: {advice}", advice = backend_advice(.0))]
    Backend(String),
    /// A text that is not a size.
    #[error(
        "{0:?} is not a size: write a number of bytes, or a number with KiB, MiB, GiB, TiB, KB, MB, GB or TB"
    )]
    Size(String),
    /// A capacity below [`CAPACITY_BYTES_MIN`].
    #[error("a backend of {0} bytes is too small: it needs at least {CAPACITY_BYTES_MIN} bytes")]
    TooSmall(u64),
    /// A text that is not the address of a 0-db namespace.
    #[error(
        "{0:?} is not the address of a 0-db namespace: write zdb://HOST:PORT/NAMESPACE?capacity=SIZE&password-file=FILE"
    )]
    Attach(String),
    /// A password in the address. Other users could see it in process lists.
    #[error(
        "the address {0:?} must not contain a password: write it to a file and give password-file=FILE"
    )]
    PasswordInAddress(String),
    /// An unknown parameter.
    #[error(
        "{address:?} has an unknown parameter {parameter:?}: use password-file, capacity or sync=yes"
    )]
    Parameter {
        /// The address as given.
        address: String,
        /// The unknown parameter.
        parameter: String,
    },
}

/// Whether a text that should name a directory is a URL, or has a form such as `host:/path`, `remote:bucket` or
/// `//server/share`. As a path, it would name a new directory on the system disk.
#[doc(hidden)]
pub fn is_remote_address(text: &str) -> bool {
    let first = text.split('/').next().unwrap_or_default();
    // A script may have put `/` before an absolute path.
    let server = text
        .strip_prefix("//")
        .and_then(|rest| rest.split('/').next());
    let is_share = server.is_some_and(|server| !Path::new("/").join(server).is_dir());
    first.contains(':') || first.starts_with(r"\\") || is_share
}

fn backend_advice(text: &str) -> &'static str {
    if text.starts_with("zdb://") {
        "give the address of a 0-db to `qsfs agent join --attach`"
    } else if is_remote_address(text) {
        "QSFS stores shards in directories on the disks of this machine, not in buckets or on other servers. Write \
         DIRECTORY=CAPACITY, for example /disks/a=4TiB, and begin with ./ if the name of a directory has a colon"
    } else {
        "write DIRECTORY=CAPACITY, for example /disks/a=4TiB"
    }
}

/// A hosted backend, given as `--backend DIR=CAPACITY`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackendSpec {
    /// Directory of the backend. It is created if it is missing; otherwise it must be empty, or have been a backend
    /// of the same cluster.
    pub dir: PathBuf,
    /// Capacity in bytes.
    pub capacity_bytes: u64,
}

impl FromStr for BackendSpec {
    type Err = OptionError;

    fn from_str(text: &str) -> Result<Self, OptionError> {
        let (dir, size) = text
            .rsplit_once('=')
            .filter(|(dir, _)| !dir.is_empty() && !is_remote_address(dir))
            .ok_or_else(|| OptionError::Backend(text.to_owned()))?;
        Ok(Self {
            dir: PathBuf::from(dir),
            capacity_bytes: parse_capacity(size)?,
        })
    }
}

/// A namespace of a separate 0-db server, given as
/// `--attach zdb://HOST:PORT/NAMESPACE?password-file=FILE&capacity=SIZE&sync=yes`. Connections to it do not use TLS;
/// the stored data is encrypted in any case.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttachSpec {
    /// `host:port` of the server.
    pub endpoint: String,
    /// Name of the namespace.
    pub namespace: String,
    /// File whose first line is the password of the namespace.
    pub password_file: Option<PathBuf>,
    /// Capacity in bytes; by default the server's quota or free disk space.
    pub capacity_bytes: Option<u64>,
    /// The server was started with `--sync`, so that it acknowledges only durable data. The original 0-db does not
    /// report this.
    pub synced: bool,
}

impl FromStr for AttachSpec {
    type Err = OptionError;

    fn from_str(text: &str) -> Result<Self, OptionError> {
        let bad = || OptionError::Attach(text.to_owned());
        let rest = text.strip_prefix("zdb://").ok_or_else(bad)?;
        let (place, query) = match rest.split_once('?') {
            Some((place, query)) => (place, query),
            None => (rest, ""),
        };
        let (endpoint, namespace) = place.split_once('/').ok_or_else(bad)?;
        if endpoint.contains('@') {
            return Err(OptionError::PasswordInAddress(text.to_owned()));
        }
        let (host, port) = endpoint.rsplit_once(':').ok_or_else(bad)?;
        if host.is_empty()
            || port.parse::<u16>().is_err()
            || namespace.is_empty()
            || namespace.contains('/')
        {
            return Err(bad());
        }
        let mut spec = Self {
            endpoint: endpoint.to_owned(),
            namespace: namespace.to_owned(),
            password_file: None,
            capacity_bytes: None,
            synced: false,
        };
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            match pair.split_once('=') {
                Some(("password-file", file)) => spec.password_file = Some(PathBuf::from(file)),
                Some(("capacity", size)) => spec.capacity_bytes = Some(parse_capacity(size)?),
                Some(("sync", answer @ ("yes" | "no"))) => spec.synced = answer == "yes",
                Some(("password", _)) => {
                    return Err(OptionError::PasswordInAddress(place.to_owned()));
                }
                _ => {
                    return Err(OptionError::Parameter {
                        address: place.to_owned(),
                        parameter: pair.to_owned(),
                    });
                }
            }
        }
        Ok(spec)
    }
}

/// Parses the size of a backend, which has a minimum.
pub fn parse_capacity(text: &str) -> Result<u64, OptionError> {
    let bytes = parse_size(text)?;
    if bytes < CAPACITY_BYTES_MIN {
        return Err(OptionError::TooSmall(bytes));
    }
    Ok(bytes)
}

/// Parses a size such as `4TiB`, `1.5G`, `500 GB` or `1048576` into bytes. As in GNU coreutils, `G` is 1024³ and `GB`
/// is 1000³.
pub fn parse_size(text: &str) -> Result<u64, OptionError> {
    let units = parse_size::Config::new();
    let units = if text.trim().ends_with(['b', 'B']) {
        units.with_decimal()
    } else {
        units.with_binary()
    };
    units
        .parse_size(text.trim())
        .map_err(|_| OptionError::Size(text.to_owned()))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    #[test]
    fn a_backend_is_a_directory_and_a_capacity() {
        let spec: BackendSpec = "/disks/a=b=4TiB".parse().unwrap();
        assert_eq!(spec.dir, PathBuf::from("/disks/a=b"));
        assert_eq!(spec.capacity_bytes, 4 << 40);
        for bad in [
            "/disks/a",
            "=4TiB",
            "/a=",
            "/a=4XiB",
            "/a=1KiB",
            "/a=99999999TiB",
        ] {
            assert!(bad.parse::<BackendSpec>().is_err(), "{bad:?}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(67), ..ProptestConfig::default() })]

        /// `s3://photos=1GiB` made the local directory `s3:/photos`, which then counted as a location of its own.
        #[test]
        fn a_url_is_no_directory_but_a_path_may_have_colons(url in "[a-z0-9@.+]{1,9}:/{0,2}[a-z:/?=]{0,20}") {
            let refused = format!("{url}=1GiB").parse::<BackendSpec>().unwrap_err().to_string();
            prop_assert!(refused.contains("not in buckets") || refused.contains("--attach"), "{}", refused);
            for dir in [format!("./{url}"), format!("/{url}"), format!("disks/{url}")] {
                let spec: BackendSpec = format!("{dir}=1GiB").parse().unwrap();
                prop_assert_eq!(spec.dir, PathBuf::from(dir));
            }
        }
    }

    #[test]
    fn a_windows_share_is_no_directory() {
        assert!(is_remote_address("//no-such-nas/share") && is_remote_address(r"\\nas\share"));
        assert!(!is_remote_address("//proc/disk"));
    }

    #[test]
    fn an_attached_zdb_has_no_password_in_its_address() {
        let spec: AttachSpec = "zdb://10.0.0.9:9900/ns?password-file=/etc/p&capacity=1GiB"
            .parse()
            .unwrap();
        assert_eq!(spec.endpoint, "10.0.0.9:9900");
        assert_eq!(spec.namespace, "ns");
        assert_eq!(spec.password_file, Some(PathBuf::from("/etc/p")));
        assert_eq!(spec.capacity_bytes, Some(1 << 30));
        assert!(!spec.synced);
        let synced: AttachSpec = "zdb://host:9900/ns?sync=yes".parse().unwrap();
        assert!(synced.synced);
        for bad in [
            "10.0.0.9:9900/ns",
            "zdb://host/ns",
            "zdb://host:9900",
            "zdb://host:9900/",
            "zdb://:9900/ns",
            "zdb://host:99999/ns",
            "zdb://u@host:9900/ns",
            "zdb://host:9900/ns?password=x",
            "zdb://host:9900/ns?what=x",
            "zdb://host:9900/ns?sync=maybe",
        ] {
            assert!(bad.parse::<AttachSpec>().is_err(), "{bad:?}");
        }
    }
}

//! The server of a bucket and the key for it. They come from a file or from the variables of AWS, and from nowhere
//! else: no metadata service of a cloud is ever asked.

use super::TargetClock;
use crate::error::MirrorError;
use http::Uri;
use object_store::aws::AwsCredential;
use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const FILE_BYTES_MAX: u64 = 1 << 20;
const EXAMPLE: &str = "give --credentials FILE with the lines aws_access_key_id = ..., aws_secret_access_key = ..., \
                       region = ... and endpoint_url = https://..., or set AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, \
                       AWS_REGION and AWS_ENDPOINT_URL";

/// How a bucket is reached.
#[derive(Clone)]
pub struct BucketAccess {
    pub(super) key: Arc<AwsCredential>,
    pub(super) region: String,
    pub(super) is_tls: bool,
    /// The host in lower case, with its port unless that is the default.
    server: String,
    /// Whether the name of the bucket is put before the host, instead of into the path.
    is_virtual: bool,
}

impl std::fmt::Debug for BucketAccess {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("BucketAccess").field(&self.server).finish()
    }
}

/// Reads the settings of one profile from a file in the format of `~/.aws/credentials`, or from a file of variables.
/// Names are returned in lower case and without `aws_`.
fn settings_in(text: &str, profile: &str) -> BTreeMap<String, String> {
    let mut settings = BTreeMap::new();
    let mut is_wanted = true;
    for line in text
        .lines()
        .map(str::trim)
        .filter(|line| !line.starts_with(['#', ';']))
    {
        if let Some(section) = line.strip_prefix('[') {
            is_wanted = section
                .trim_end_matches(']')
                .trim()
                .trim_start_matches("profile ")
                == profile;
        } else if let Some((name, value)) = line.split_once('=').filter(|_| is_wanted) {
            let name = name
                .split_whitespace()
                .next_back()
                .unwrap_or_default()
                .to_lowercase();
            let value = value
                .split(" #")
                .flat_map(|part| part.split("\t#"))
                .next()
                .unwrap_or_default();
            let value = value.trim().trim_matches(['"', '\'']);
            if !value.is_empty() {
                settings.insert(name.trim_start_matches("aws_").to_owned(), value.to_owned());
            }
        }
    }
    settings
}

/// Splits the URL of a server into whether it uses TLS, and its host and port.
fn parse_endpoint(url: &str) -> Option<(bool, String)> {
    let url = url.to_lowercase();
    let (scheme, rest) = url.split_once("://").unwrap_or(("https", &url));
    let (is_tls, default_port) = match scheme {
        "https" => (true, ":443"),
        "http" => (false, ":80"),
        _ => return None,
    };
    let rest = rest.trim_end_matches('/');
    let server = rest.strip_suffix(default_port).unwrap_or(rest);
    let uri: Uri = format!("{scheme}://{server}").parse().ok()?;
    let port = uri
        .port_u16()
        .map(|port| format!(":{port}"))
        .unwrap_or_default();
    let host = uri.host()?;
    let is_plain = host
        .chars()
        .all(|char| char.is_ascii_alphanumeric() || "-._:[]".contains(char));
    (is_plain && !host.is_empty() && format!("{host}{port}") == server)
        .then(|| (is_tls, server.to_owned()))
}

impl BucketAccess {
    /// Providers use HTTPS on its default port. Any other server may well be a container on this machine.
    pub(super) fn clock(&self) -> TargetClock {
        let is_named =
            self.server.contains('.') && self.server.parse::<std::net::Ipv4Addr>().is_err();
        match self.is_tls && is_named && !self.server.contains(':') {
            true => TargetClock::Independent,
            false => TargetClock::MayBeShared,
        }
    }

    /// Reads the settings from `file`, or else from the environment.
    pub fn load(file: Option<&Path>) -> Result<Self, MirrorError> {
        let variable = |name: &str| {
            std::env::var(name)
                .ok()
                .filter(|value| !value.trim().is_empty())
        };
        let shared = variable("AWS_SHARED_CREDENTIALS_FILE")
            .filter(|_| variable("AWS_ACCESS_KEY_ID").is_none());
        let Some(path) = file.map(Path::to_owned).or(shared.map(PathBuf::from)) else {
            return Self::from_settings(None, &variable);
        };
        let mut bytes = Vec::new();
        let read = std::fs::File::open(&path)
            .and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
        read.map_err(MirrorError::io("read the credentials in", &path))?;
        Self::from_settings(Some(&qsfs_proto::text::decode(&bytes)), &variable)
    }

    /// The key comes from the file if there is one. The other settings come from the file, or else from a variable.
    pub(crate) fn from_settings(
        file: Option<&str>,
        variable: &dyn Fn(&str) -> Option<String>,
    ) -> Result<Self, MirrorError> {
        let profile = variable("AWS_PROFILE").unwrap_or_else(|| "default".to_owned());
        let in_file = settings_in(file.unwrap_or_default(), &profile);
        // systemd turns the lines of a file in the format of `~/.aws/credentials` into variables with these names.
        let has_lower_case =
            variable("AWS_ACCESS_KEY_ID").is_none() && variable("aws_access_key_id").is_some();
        let in_variable = |name: &str| {
            let in_lower_case = || variable(&format!("aws_{name}")).or_else(|| variable(name));
            let found = variable(&format!("AWS_{}", name.to_uppercase()));
            let found = found.or_else(|| has_lower_case.then(in_lower_case)?);
            Some(found?.trim().to_owned())
        };
        let secret = |name: &str| match file {
            Some(_) => in_file.get(name).cloned(),
            None => in_variable(name),
        };
        let setting = |names: &[&str]| {
            let found = names.iter().find_map(|name| in_file.get(*name).cloned());
            found.or_else(|| names.iter().find_map(|name| in_variable(name)))
        };
        let usage = |problem: &str| MirrorError::Usage(format!("{problem}; {EXAMPLE}"));
        let (Some(key_id), Some(secret_key)) =
            (secret("access_key_id"), secret("secret_access_key"))
        else {
            return Err(match file {
                Some(_) => usage(&format!(
                    "the file of credentials has no key for the profile {profile}, and AWS_PROFILE chooses another"
                )),
                None => usage("there are no credentials for the bucket"),
            });
        };
        let token = secret("session_token");
        let region = setting(&["region", "default_region"]);
        let is_plain = |text: &String| text.chars().all(|char| char.is_ascii_graphic());
        if ![&key_id, &secret_key]
            .into_iter()
            .chain(&token)
            .chain(&region)
            .all(is_plain)
        {
            return Err(usage(
                "the key or the region has a space or an invisible character",
            ));
        }
        let endpoint = setting(&["endpoint_url_s3", "endpoint_url", "endpoint"]);
        // Amazon must not get the requests that are meant for another server.
        if endpoint.is_none()
            && in_file
                .keys()
                .any(|name| name.contains("endpoint") || name.contains("host"))
        {
            return Err(usage(
                "the file of credentials names a server, but not as endpoint_url",
            ));
        }
        let is_aws = endpoint.is_none();
        let endpoint = endpoint.or_else(|| Some(format!("s3.{}.amazonaws.com", region.as_ref()?)));
        let endpoint =
            endpoint.ok_or_else(|| usage("neither a server nor a region of AWS is given"))?;
        let (is_tls, server) = parse_endpoint(&endpoint).ok_or_else(|| {
            usage("the URL of the server must look like https://HOST or https://HOST:PORT")
        })?;
        let style = setting(&["addressing_style"]).map(|style| style.to_lowercase());
        let is_virtual = match style.as_deref() {
            None | Some("auto") => is_aws,
            Some("virtual") => true,
            Some("path") => false,
            Some(_) => {
                return Err(MirrorError::Usage(
                    "the addressing style must be path or virtual".to_owned(),
                ));
            }
        };
        Ok(Self {
            key: Arc::new(AwsCredential {
                key_id,
                secret_key,
                token,
            }),
            region: region.unwrap_or_else(|| "us-east-1".to_owned()),
            is_tls,
            server,
            is_virtual,
        })
    }

    /// Returns the host of the server, with its port.
    pub fn server(&self) -> &str {
        &self.server
    }

    /// Whether the server is reached over TLS.
    pub const fn is_tls(&self) -> bool {
        self.is_tls
    }

    /// Returns the URL below which the objects of a bucket are.
    pub(crate) fn url_of(&self, bucket: &str) -> Result<String, MirrorError> {
        let scheme = if self.is_tls { "https" } else { "http" };
        // The certificate of a server does not cover a host name with further dots.
        let url = match self.is_virtual && !bucket.contains('.') {
            true => format!("{scheme}://{}.{}", bucket.to_lowercase(), self.server),
            false => format!("{scheme}://{}/{bucket}", self.server),
        };
        // `object_store` panics at a URL that this library refuses.
        url::Url::parse(&url).map_err(|error| {
            MirrorError::Usage(format!(
                "{url} is no valid URL ({error}); check the server, and use the addressing style path with an IP \
                 address"
            ))
        })?;
        Ok(url)
    }
}

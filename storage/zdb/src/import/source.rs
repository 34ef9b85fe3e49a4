//! Reads the namespaces and settings of the source.

use super::{ImportError, ImportOptions};
use crate::client::{ClientConfig, ClientError, Password, ZdbClient, secure_hash};
use crate::engine::{DEFAULT_NAMESPACE, Mode, NamespaceSettings};
use redis::Value;
use std::collections::BTreeMap;

/// Length of ids in sequential namespaces since 0-db 2.0.
const ID_BYTES: &str = "8";
/// Prefix of the revision that this project's server reports.
const OWN_REVISION_PREFIX: &str = "qsfs-";

/// A namespace of the source.
#[derive(Debug, Clone)]
pub(super) struct SourceNamespace {
    pub(super) name: String,
    /// Frozen namespaces are reported as locked; only a rejected request shows that they are
    /// frozen.
    pub(super) settings: NamespaceSettings,
    pub(super) keys: u64,
    pub(super) bytes: u64,
    pub(super) next_id: u64,
}

#[derive(Debug)]
pub(super) struct ImportSource {
    options: ImportOptions,
    pub(super) namespaces: Vec<SourceNamespace>,
    /// KEYCUR returns the checksum of a value, as in the original.
    pub(super) reports_checksums: bool,
    pub(super) protects_default: bool,
}

impl ImportSource {
    pub(super) async fn read(options: ImportOptions) -> Result<Self, ImportError> {
        let mut source = Self {
            options,
            namespaces: Vec::new(),
            reports_checksums: true,
            protects_default: false,
        };
        let client = source.client(DEFAULT_NAMESPACE, None);
        let info = source.text(&client, "INFO", &[b"INFO"]).await?;
        let info = fields(&info);
        let field = |name: &str| info.get(name).copied().unwrap_or_default();
        source.reports_checksums = !field("server_revision").starts_with(OWN_REVISION_PREFIX);
        let names = source.names(&client).await?;
        let ids = field("sequential_key_size");
        let admin = source.admin().await?;
        let mut unknown_passwords = Vec::new();
        for name in names {
            let info = source.ask_nsinfo(&admin, &name).await?;
            let mut described = describe(&name, &info);
            if described.settings.mode == Mode::Sequential && ids != ID_BYTES {
                let found = ids.to_owned();
                return Err(ImportError::IdSize { found });
            }
            let info = fields(&info);
            if info.get("password") == Some(&"yes") {
                let given = source.options.passwords.get(&name).map(Password::expose);
                let password = info.get("password_raw").copied().or(given);
                if name == DEFAULT_NAMESPACE {
                    // NSSET cannot set a password here. The server was started with --protect, and
                    // this is the admin password.
                    source.protects_default = true;
                } else if let Some(password) = password {
                    described.settings.password = Some(password.to_owned());
                } else {
                    unknown_passwords.push(name);
                }
            }
            source.namespaces.push(described);
        }
        if !unknown_passwords.is_empty() {
            return Err(ImportError::Passwords {
                names: unknown_passwords,
            });
        }
        source.refuse_frozen().await?;
        Ok(source)
    }

    /// Create a client for a namespace that sends one request at a time, because the original
    /// answers concurrent requests late.
    pub(super) fn client(&self, namespace: &str, password: Option<&str>) -> ZdbClient {
        ZdbClient::new(ClientConfig {
            password: password.map(Password::new),
            connections: 1,
            ..ClientConfig::new(&self.options.endpoint, namespace)
        })
    }

    pub(super) fn accepts_damaged(&self) -> bool {
        self.options.accept_damaged
    }

    /// Read the current state of a namespace.
    pub(super) async fn describe(&self, name: &str) -> Result<SourceNamespace, ImportError> {
        let client = self.client(DEFAULT_NAMESPACE, None);
        let request = [&b"NSINFO"[..], name.as_bytes()];
        Ok(describe(
            name,
            &self.text(&client, "NSINFO", &request).await?,
        ))
    }

    fn unexpected_answer(&self, command: &'static str) -> ImportError {
        ImportError::Answer {
            endpoint: self.options.endpoint.clone(),
            command,
        }
    }

    async fn text(
        &self,
        client: &ZdbClient,
        command: &'static str,
        request: &[&[u8]],
    ) -> Result<String, ImportError> {
        match client.command(request).await? {
            Value::BulkString(text) => String::from_utf8(text).ok(),
            _ => None,
        }
        .ok_or_else(|| self.unexpected_answer(command))
    }

    async fn names(&self, client: &ZdbClient) -> Result<Vec<String>, ImportError> {
        let Value::Array(names) = client.command(&[b"NSLIST"]).await? else {
            return Err(self.unexpected_answer("NSLIST"));
        };
        let names = names.into_iter().map(|name| match name {
            Value::BulkString(name) => String::from_utf8(name).map_err(|other| ImportError::Name {
                name: other.as_bytes().escape_ascii().to_string(),
            }),
            _ => Err(self.unexpected_answer("NSLIST")),
        });
        names.collect()
    }

    /// Open a connection, as admin if a password is given. The original reveals the passwords of
    /// namespaces to connections that declare themselves a master. Apart from that, a master only
    /// sends one more argument with every request.
    async fn admin(&self) -> Result<AdminConnection, ImportError> {
        let client = self.client(DEFAULT_NAMESPACE, None);
        if let Some(password) = &self.options.admin {
            let refused = |error: ClientError| match error {
                ClientError::Refused { endpoint, text } => ImportError::Admin { endpoint, text },
                other => other.into(),
            };
            let nonce = client.command(&[b"AUTH", b"SECURE", b"CHALLENGE"]).await;
            let Value::SimpleString(nonce) = nonce.map_err(refused)? else {
                return Err(self.unexpected_answer("AUTH"));
            };
            let proof = secure_hash(&nonce, password);
            match client
                .command(&[b"AUTH", b"SECURE", proof.as_bytes()])
                .await
            {
                // Every connection is admin on this server.
                Err(ClientError::Refused { text, .. }) if text == "Authentication disabled" => {}
                authenticated => drop(authenticated.map_err(refused)?),
            }
        }
        let is_master = match client.command(&[b"MASTER"]).await {
            Ok(_) => true,
            Err(ClientError::Refused { .. }) => false,
            Err(error) => return Err(error.into()),
        };
        Ok(AdminConnection { client, is_master })
    }

    async fn ask_nsinfo(&self, admin: &AdminConnection, name: &str) -> Result<String, ImportError> {
        let request = [&b"NSINFO"[..], name.as_bytes(), b"0"];
        let request = &request[..if admin.is_master { 3 } else { 2 }];
        self.text(&admin.client, "NSINFO", request).await
    }

    async fn refuse_frozen(&self) -> Result<(), ImportError> {
        let mut names = Vec::new();
        for namespace in &self.namespaces {
            let password = namespace.settings.password.as_deref();
            match self.client(&namespace.name, password).scan(None).await {
                Ok(_) => {}
                Err(ClientError::ReadOnly { .. }) => names.push(namespace.name.clone()),
                Err(error) => return Err(error.into()),
            }
        }
        if names.is_empty() {
            return Ok(());
        }
        Err(ImportError::Frozen { names })
    }
}

struct AdminConnection {
    client: ZdbClient,
    is_master: bool,
}

/// Parse the lines `name: value` of INFO and NSINFO.
fn fields(text: &str) -> BTreeMap<&str, &str> {
    text.lines()
        .filter_map(|line| line.split_once(": "))
        .collect()
}

fn describe(name: &str, text: &str) -> SourceNamespace {
    let fields = fields(text);
    let field = |name: &str| fields.get(name).copied().unwrap_or_default();
    let number = |name: &str| field(name).parse().unwrap_or(0);
    let settings = NamespaceSettings {
        mode: match field("mode") {
            "sequential" => Mode::Sequential,
            _ => Mode::User,
        },
        maxsize_bytes: number("data_limits_bytes"),
        public: field("public") == "yes",
        worm: field("worm") == "yes",
        locked: field("locked") == "yes",
        ..NamespaceSettings::default()
    };
    SourceNamespace {
        name: name.to_owned(),
        settings,
        keys: number("entries"),
        bytes: number("data_size_bytes"),
        next_id: next_id(field("next_internal_id")),
    }
}

/// Parse an id in hexadecimal with reversed byte order.
fn next_id(text: &str) -> u64 {
    let digits = text.strip_prefix("0x").unwrap_or(text);
    u64::from_str_radix(digits, 16).map_or(0, u64::swap_bytes)
}

#[cfg(test)]
mod tests {
    use super::{Mode, describe, next_id};

    #[test]
    fn ids_are_read_as_0_db_writes_them() {
        for id in [0, 1, 255, 256, 4000, 1 << 33, u64::MAX] {
            assert_eq!(next_id(&format!("0x{:08x}", id.swap_bytes())), id);
        }
    }

    #[test]
    fn settings_are_read() {
        let text = "# namespace\nname: a\nentries: 7\npublic: no\nworm: yes\nlocked: no\npassword: \
            yes\ndata_size_bytes: 12\ndata_limits_bytes: 99\nnext_internal_id: 0x400000000000000\nmode: sequential\n";
        let found = describe("a", text);
        assert_eq!((found.keys, found.bytes, found.next_id), (7, 12, 4));
        let settings = found.settings;
        assert_eq!(settings.mode, Mode::Sequential);
        assert_eq!(settings.maxsize_bytes, 99);
        assert!(!settings.public && settings.worm && !settings.locked);
    }
}

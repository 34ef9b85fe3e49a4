//! Which cluster a command uses, and as whom: the meaning of `--cluster`, `--metad` and `--local-admin`.

use crate::connection::{self, ClusterConnection};
use crate::{cluster_file, compat, endpoints, program};
use anyhow::Context as _;
use qsfs_proto::client::Timing;
use qsfs_proto::clock::now_ms;
use qsfs_proto::context::{Context, ContextError};
use qsfs_proto::internal::{JoinSettings, METAD_VARIABLE};
use qsfs_volume::certificate;
use qsfs_volume::kit::RecoveryKit;
use std::path::{Path, PathBuf};

/// What the user has said about the cluster. The default is the cluster file at one of the usual paths.
#[derive(Debug, Clone, Default)]
pub struct ClusterChoice {
    file: Option<PathBuf>,
    addresses: Vec<String>,
    /// If this is set, no cluster file is used.
    admin: Option<Context>,
}

impl ClusterChoice {
    /// Chooses this cluster file, and addresses of metadata nodes to try before all others.
    pub fn new(file: Option<PathBuf>, addresses: Vec<String>) -> Self {
        Self {
            file,
            addresses,
            admin: None,
        }
    }

    /// The choice of the released functions, which take only a path.
    pub fn of_file(file: Option<&Path>) -> Self {
        Self {
            file: file.map(Path::to_owned),
            addresses: Vec::new(),
            admin: compat::replacement(),
        }
    }

    /// Chooses another cluster file, or with `None` the usual one.
    #[must_use]
    pub fn with_file(&self, file: Option<PathBuf>) -> Self {
        Self {
            file,
            ..self.clone()
        }
    }

    /// Chooses other addresses to try before all others.
    #[must_use]
    pub fn trying_first(self, addresses: Vec<String>) -> Self {
        Self { addresses, ..self }
    }

    /// Uses this identity and its addresses instead of any cluster file.
    #[must_use]
    pub fn as_admin(&self, admin: Context) -> Self {
        Self {
            admin: Some(admin),
            ..self.clone()
        }
    }

    /// The value of `--cluster`.
    pub fn file(&self) -> Option<&Path> {
        self.file.as_deref()
    }

    /// The cluster file that the user has named, with `--cluster` or `$QSFS_CLUSTER`.
    pub fn named_file(&self) -> Option<PathBuf> {
        cluster_file::named(self.file())
    }

    /// The addresses of `--metad`.
    pub fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// The settings of a join that tries the given addresses first.
    pub fn join_settings(&self) -> JoinSettings {
        JoinSettings {
            given_addresses: self.addresses.clone(),
            keys_file: None,
        }
    }

    /// Makes the clients of a context that does not come from [`Self::load`] try the given addresses first.
    pub fn apply_to(&self, context: Context) -> Context {
        context.trying_first(&self.addresses)
    }

    /// Loads the cluster file, and returns it with its path. A local admin has no path. The clients of the context save
    /// the addresses that they learn in the file, or else in the user's state directory.
    pub fn load(&self) -> Result<(Context, Option<PathBuf>), ContextError> {
        if let Some(admin) = &self.admin {
            return Ok((self.apply_to(admin.clone()), None));
        }
        let path = Context::locate(self.file())?;
        let mut context = Context::load(&path)?.keeping_addresses_in_file(&path);
        if let Ok(dir) = connection::state_dir(&context) {
            context = context.with_address_fallback(&dir);
        }
        Ok((self.apply_to(context), Some(path)))
    }

    /// Like [`Self::load`], but uses the identity of the kit if there is no cluster file, if the cluster file is
    /// limited to another volume, or if the cluster file at the default path belongs to another cluster.
    pub fn load_for(
        &self,
        kit: Option<&RecoveryKit>,
    ) -> anyhow::Result<(Context, Option<PathBuf>)> {
        let of_kit = |kit: &RecoveryKit| Ok((self.apply_to(kit.context()), None));
        let (context, path) = match (self.load(), kit) {
            (Ok(found), _) => found,
            (Err(ContextError::NotFound(_)), Some(kit)) => return of_kit(kit),
            (Err(error), _) => return Err(error.into()),
        };
        let is_default = path.is_some() && self.named_file().is_none();
        match kit {
            Some(kit) if is_default && kit.cluster != context.cluster() => of_kit(kit),
            Some(kit) if certificate::needs_kit(kit, context.identity()) => {
                Ok((context.with_identity(kit.identity.clone()), None))
            }
            _ => Ok((context, path.map(std::path::absolute).transpose()?)),
        }
    }

    /// Opens the cluster file, and refuses it if its certificate has expired.
    pub fn connect(&self) -> anyhow::Result<ClusterConnection> {
        self.connect_with(Timing::default())
    }

    /// Like [`Self::connect`], for commands that fall back to the stale answer of one node if no majority answers in
    /// time.
    pub fn connect_for_status(&self) -> anyhow::Result<ClusterConnection> {
        self.connect_with(connection::status_timing())
    }

    /// Connects as [`Self::load_for`] decides, at all addresses that this machine or the kit knows.
    pub fn connect_with_kit(&self, kit: &RecoveryKit) -> anyhow::Result<ClusterConnection> {
        let (context, _) = self.load_for(Some(kit))?;
        ClusterConnection::without_file(endpoints::with_known(context, Some(kit)))
    }

    fn connect_with(&self, timing: Timing) -> anyhow::Result<ClusterConnection> {
        let (context, path) = self.load()?;
        if let Some(path) = &path {
            context
                .identity()
                .check_not_ended(now_ms(), cluster_file::EXPIRED_ADVICE)
                .with_context(|| format!("cluster file {}", path.display()))?;
        }
        ClusterConnection::of(context, timing)
    }

    /// Returns a command that runs this program, still without arguments. It inherits the given addresses.
    pub fn command(&self) -> std::io::Result<std::process::Command> {
        let mut command = program::command()?;
        if !self.addresses.is_empty() {
            command.env(METAD_VARIABLE, self.addresses.join(","));
        }
        Ok(command)
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use qsfs_proto::api::Role;
    use qsfs_proto::ca::CertificateAuthority;
    use qsfs_proto::internal::Signatures;
    use qsfs_zstor::id::ClusterId;
    use std::time::Duration;

    fn context(cluster: u8) -> Context {
        let id = ClusterId::from_bytes([cluster; 16]);
        let authority = CertificateAuthority::create_with(id, Signatures::Ecdsa, None).unwrap();
        let admin = authority.issue_for(Role::Admin, "admin", Duration::from_secs(60));
        Context::new(vec!["saved.example:7400".into()], admin.unwrap(), None)
    }

    /// The given addresses and the local admin were once global, so one process could use only one of each.
    #[test]
    fn two_choices_in_one_process_do_not_affect_each_other() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("cluster.toml");
        context(1).save(&file).unwrap();
        let plain = ClusterChoice::new(Some(file.clone()), Vec::new());
        let moved = ClusterChoice::new(Some(file.clone()), vec!["new.example:7400".into()]);
        let admin = moved.as_admin(context(2));
        for (choice, cluster, path, given) in [
            (&admin, 2, None, 1),
            (&moved, 1, Some(file.clone()), 1),
            (&plain, 1, Some(file.clone()), 0),
        ] {
            let (loaded, found) = choice.load().unwrap();
            assert_eq!(loaded.cluster(), ClusterId::from_bytes([cluster; 16]));
            assert_eq!((found, loaded.given_addresses().len()), (path, given));
            assert_eq!(choice.command().unwrap().get_envs().count(), given);
            // A given address is saved only once it has worked.
            assert_eq!(loaded.endpoints(), ["saved.example:7400"]);
        }
    }
}

//! Imports all namespaces of another 0-db, original or not, into an engine. Start with
//! [`Import::plan`].
//!
//! The source is only read. Keys, ids of sequential namespaces, values, timestamps and settings are
//! preserved; older versions of keys (HISTORY) are not copied. Each namespace is copied in three
//! steps, the last two of which also find changes made meanwhile:
//!
//! 1. List the source, and copy keys that are missing or have another size or time.
//! 2. Read every copied value and compare it with the source.
//! 3. List the source again.
//!
//! After an interruption, or if the source was written to, run the import again: it copies only the
//! differences.

mod copy;
mod source;

use crate::client::{ClientError, Password};
use crate::engine::{Engine, EngineError, Mode, Namespace, NamespaceSettings};
use bytes::Bytes;
use copy::NamespaceCopier;
use source::ImportSource;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Number of comparisons with changes after which the source counts as being written to.
const ROUNDS_MAX: usize = 3;

/// The source of an import.
#[derive(Debug, Clone)]
pub struct ImportOptions {
    /// `host:port`, or the path of a unix socket (starts with `/`).
    pub endpoint: String,
    /// Admin password of the source. The original reveals the passwords of its namespaces only to
    /// admins.
    pub admin: Option<Password>,
    /// Passwords of namespaces that the source does not reveal.
    pub passwords: BTreeMap<String, Password>,
    /// Copy values that fail their checksum at the source, and skip those that it cannot read.
    pub accept_damaged: bool,
}

/// Why an import failed.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The source does not answer or rejected a request.
    #[error(transparent)]
    Source(#[from] ClientError),
    /// Writing the copy failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The source sent an unexpected answer.
    #[error("unexpected answer to {command} from {endpoint}")]
    Answer {
        /// Address of the source.
        endpoint: String,
        /// The command that the source answered.
        command: &'static str,
    },
    /// The source rejects the admin password.
    #[error("{endpoint} rejected the admin password: {text}")]
    Admin {
        /// Address of the source.
        endpoint: String,
        /// The error text of the source.
        text: String,
    },
    /// Some namespaces need passwords that are unknown.
    #[error("the passwords of these namespaces are required: {}", names.join(", "))]
    Passwords {
        /// Names of the namespaces whose passwords are unknown.
        names: Vec<String>,
    },
    /// Frozen namespaces cannot be read.
    #[error("these namespaces are frozen and cannot be read: {}; unfreeze them at the source (NSSET NAME freeze \
        0)", names.join(", "))]
    Frozen {
        /// Names of the frozen namespaces.
        names: Vec<String>,
    },
    /// The name of a namespace is not UTF-8.
    #[error(
        "cannot import namespace {name}: its name is not UTF-8; copy its keys to another namespace of the source and \
         remove it there"
    )]
    Name {
        /// The name, with special bytes escaped.
        name: String,
    },
    /// The source is older than version 2.0.
    #[error(
        "this 0-db uses ids of {found} bytes in sequential namespaces, but 8 are required: upgrade it to version 2.0 \
         or later first"
    )]
    IdSize {
        /// The length of the source's ids, as the source reports it.
        found: String,
    },
}

/// Progress events of an import.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImportProgress<'a> {
    /// Started to copy a namespace with this many bytes.
    Copying(&'a str, u64),
    /// Started to compare the copy with the source.
    Comparing(&'a str, u64),
    /// This many more bytes were processed.
    Done(u64),
}

/// Callback for progress events.
pub type OnImportProgress<'a> = &'a (dyn Fn(ImportProgress<'_>) + Sync);

/// The result for one namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Imported {
    /// The name of the namespace, at the source and in the copy.
    pub name: String,
    /// Number of keys in the copy.
    pub keys: u64,
    /// Total length of the values in the copy.
    pub bytes: u64,
    /// The settings of the namespace, as far as the source reports them.
    pub settings: NamespaceSettings,
    /// Number of keys that the last comparison found changed. If it is not 0, the source is being
    /// written to.
    pub changed: u64,
    /// Number of keys that the source counts but does not list.
    pub unlisted: u64,
    /// Keys whose values are damaged at the source.
    pub damaged: Vec<Bytes>,
}

/// A planned import: the source was examined, but nothing was written yet.
#[derive(Debug)]
pub struct Import {
    source: ImportSource,
}

impl Import {
    /// Examine the source, and check that everything can be read.
    pub async fn plan(options: ImportOptions) -> Result<Self, ImportError> {
        let source = ImportSource::read(options).await?;
        Ok(Self { source })
    }

    /// Total length of the values at the source.
    pub fn bytes(&self) -> u64 {
        let namespaces = self.source.namespaces.iter();
        namespaces.map(|namespace| namespace.bytes).sum()
    }

    /// True if the default namespace of the source is protected with the admin password. That is an
    /// option of the server, not of the namespace.
    pub fn protects_default(&self) -> bool {
        self.source.protects_default
    }

    /// Make the namespaces of an engine match the source. Namespaces that the source does not have
    /// are removed.
    pub async fn run(
        &self,
        engine: &Engine,
        on: OnImportProgress<'_>,
    ) -> Result<Vec<Imported>, ImportError> {
        for name in engine.namespace_names() {
            let is_listed = |one: &source::SourceNamespace| one.name == name;
            if !self.source.namespaces.iter().any(is_listed) {
                engine.remove_namespace(&name)?;
            }
        }
        let mut imported = Vec::new();
        for described in &self.source.namespaces {
            imported.push(self.copy(engine, described, on).await?);
        }
        Ok(imported)
    }

    async fn copy(
        &self,
        engine: &Engine,
        described: &source::SourceNamespace,
        on: OnImportProgress<'_>,
    ) -> Result<Imported, ImportError> {
        let target = target(engine, described)?;
        let copier = NamespaceCopier::new(&self.source, described, &target, on);
        on(ImportProgress::Copying(&described.name, described.bytes));
        copier.copy_listed().await?;
        let mut changed = 0;
        for _ in 0..ROUNDS_MAX {
            on(ImportProgress::Comparing(
                &described.name,
                target.usage()?.used_bytes,
            ));
            changed = copier.compare_all().await? + copier.copy_listed().await?;
            if changed == 0 {
                break;
            }
        }
        let now = self.source.describe(&described.name).await?;
        if described.settings.mode == Mode::Sequential {
            target.raise_next_id(now.next_id)?;
        }
        target.change_settings(|settings| *settings = described.settings.clone())?;
        target.sync()?;
        let usage = target.usage()?;
        let (damaged, left_out) = copier.damaged();
        Ok(Imported {
            name: described.name.clone(),
            keys: usage.keys,
            bytes: usage.used_bytes,
            settings: described.settings.clone(),
            changed,
            unlisted: now.keys.saturating_sub(usage.keys + left_out),
            damaged,
        })
    }
}

/// Create or open the target namespace, writable for the import.
fn target(
    engine: &Engine,
    described: &source::SourceNamespace,
) -> Result<Arc<Namespace>, EngineError> {
    let name = &described.name;
    let mode = described.settings.mode;
    if let Some(old) = engine.namespace(name) {
        let is_other_mode = old.settings().mode != mode && !old.is_unused();
        // Ids at the source never decrease. If the copy is ahead, the source's namespace was created again since the
        // last import.
        let is_ahead = mode == Mode::Sequential && old.usage()?.next_id > described.next_id;
        if is_other_mode || is_ahead {
            engine.remove_namespace(name)?;
        }
    }
    let target = match engine.namespace(name) {
        Some(target) => target,
        None => engine.create_namespace(name)?,
    };
    let open = NamespaceSettings {
        mode,
        ..NamespaceSettings::default()
    };
    if target.settings() != open {
        target.change_settings(|settings| *settings = open)?;
    }
    Ok(target)
}

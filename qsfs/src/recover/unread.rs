//! The backends that a recovery could not read. What only they have is unknown, not lost.

use crate::exit::CommandError;
use crate::output::{print, printable};
use qsfs_proto::ErrorKind;
use qsfs_proto::api::Backend;
use qsfs_shards::ShardClients;

const HOW_TO_READ: &str = "give their directories after --from-backends, or start their agents";

#[derive(Debug, Default)]
pub(super) struct UnreadBackends(Vec<Backend>);

impl UnreadBackends {
    /// Adds the backends that have failed since the last call, and says where each was.
    pub(super) fn update(
        &mut self,
        backends: &[Backend],
        clients: &ShardClients,
    ) -> anyhow::Result<()> {
        let failed = clients.failed();
        for backend in backends {
            if let Some(error) = failed.get(&backend.id)
                && self.0.iter().all(|known| known.id != backend.id)
            {
                let Backend {
                    id, location, node, ..
                } = backend;
                let error = printable(&error.to_string());
                print(&format!(
                    "backend {id} was not read; it was at {location}/{node}: {error}\n"
                ))?;
                self.0.push(backend.clone());
            }
        }
        Ok(())
    }

    pub(super) fn all(&self) -> Vec<&Backend> {
        self.0.iter().collect()
    }

    /// Refuses a recovery that has seen nothing at all. It could only make every volume empty.
    pub(super) fn check_any_was_read(&self, backends: &[Backend]) -> Result<(), CommandError> {
        if self.0.is_empty() || self.0.len() < backends.len() {
            return Ok(());
        }
        let text = format!("nothing was changed, because no backend could be read; {HOW_TO_READ}");
        Err(CommandError::new(ErrorKind::FindingsRemain, text))
    }

    /// Says what to do about a plan in which something is missing.
    pub(super) fn advice(&self) -> String {
        let refusal = "nothing was changed, because something is missing";
        if self.0.is_empty() {
            return format!(
                "{refusal}; give the kits that are named above, if any, and the newest copy of each disk. If you have \
                 no others, add --apply --accept-loss"
            );
        }
        format!(
            "{refusal}, and these backends were not read: {}; {HOW_TO_READ}. They may have newer files, as after \
             a takeover at their home, and a cluster may still run there. Only if their disks are gone for good, add \
             --apply --accept-loss",
            self.ids()
        )
    }

    /// Says what to do if a disk or a kit turns up after a recovery that has accepted a loss.
    pub(super) fn reminder(&self) -> String {
        let mut text = "WARNING: the cluster will not show what is MISSING above, and will not report it. If a disk or \
                        a kit turns up, get the files with `qsfs extract`, or recover again with all disks and kits. \
                        Do that within 30 days, because the agents then delete the data that no volume uses"
            .to_owned();
        if !self.0.is_empty() {
            text += &format!(". These backends were not read: {}", self.ids());
        }
        text + "\n"
    }

    fn ids(&self) -> String {
        let ids = self.0.iter().map(|backend| backend.id.to_string());
        ids.collect::<Vec<_>>().join(", ")
    }
}

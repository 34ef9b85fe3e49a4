//! One machine fills a new directory, and another one looks at each file, as `ls -l` does. That must take few
//! questions, and show every change that the owner makes in between.

use super::full_volume::Shell;
use super::{MACHINES, MountSimulation, STALL_MAX};
use anyhow::ensure;
use qsfs_fs::filesystem::{AttributeChange, Caller};
use qsfs_fs::namespace::Ino;
use qsfs_shared::SharedError;
use std::sync::Arc;
use std::time::Duration;

const FILES: usize = 100;
/// A listing may take this much virtual time, in which about 25 questions are answered. Without delegations, it needs
/// two for each file.
const LISTING_MAX: Duration = Duration::from_secs(2);

impl Shell {
    /// Fails with EILSEQ unless the first file has these permissions.
    async fn list_tree(self, mode: u32) -> Result<(), SharedError> {
        let directory = self.find(Ino::ROOT, "tree").await?;
        for number in 0..FILES {
            let ino = self.find(directory, &number.to_string()).await?;
            let file = self.0.mount.getattr(ino).await?;
            if file.size == 0 || (number == 0 && file.mode & 0o777 != mode) {
                return Err(SharedError::Refused(libc::EILSEQ));
            }
        }
        Ok(())
    }

    async fn change_first_file(self, mode: u32) -> Result<(), SharedError> {
        let ino = self.find(self.find(Ino::ROOT, "tree").await?, "0").await?;
        let change = AttributeChange {
            mode: Some(mode),
            ..AttributeChange::default()
        };
        let changing = self.0.mount.setattr((ino, change), Caller::current(), None);
        changing.await.map(drop)
    }
}

impl MountSimulation {
    pub(super) fn list_finished_tree(&mut self) -> anyhow::Result<()> {
        self.start_idle_machines()?;
        let (owner, reader) = (MACHINES - 1, MACHINES);
        let filling =
            self.start_command(owner, async |shell| shell.fill("tree", FILES, None).await);
        self.finish("filling the tree", vec![filling], STALL_MAX)?;
        self.run_for(4_000..4_100)?;
        let listing = self.start_command(reader, |shell| shell.list_tree(0o644));
        self.finish("the first listing", vec![listing], LISTING_MAX)?;

        let changing = self.start_command(owner, |shell| shell.change_first_file(0o600));
        self.finish("the change", vec![changing], LISTING_MAX)?;
        let listing = self.start_command(reader, |shell| shell.list_tree(0o600));
        self.finish("the listing after a change", vec![listing], STALL_MAX)?;

        let replica = Arc::clone(&self.machines[&reader].kernel.mount).filesystem();
        let trees = replica.map_or(0, |replica| replica.namespace().owners().trees().count());
        ensure!(trees == 1, "the reader has ended the ownership");
        Ok(())
    }
}

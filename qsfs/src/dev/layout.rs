//! Processes of a dev cluster with their locations and addresses: chosen at creation, saved in `D/dev.toml`,
//! and the same at every start.

use super::DevClusterOptions;
use anyhow::{Context as _, bail};
use qsfs_metad_notify::internal::NotifyChange;
use qsfs_proto::identity::write_private;
use qsfs_wan::AddressPlan;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};

/// Name of the volume of a dev cluster.
pub(super) const VOLUME: &str = "dev";

/// Location of the third metad and the mount, which belong to no storage location.
pub(super) const CLIENT_LOCATION: &str = "client";

/// Maximum number of agents per location; there are fewer if the location has fewer backends.
const AGENTS_PER_LOCATION: u32 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum MemberKind {
    Metad,
    Agent,
    Mount,
    Gateway,
}

/// One process of a dev cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DevMember {
    /// The name of the process, such as `metad-1`, `agent-loc1-2` or `mount`.
    pub(super) name: String,
    pub(super) kind: MemberKind,
    /// Simulated location.
    pub(super) location: String,
    /// Loopback address; for the mount, its directory.
    pub(super) address: String,
    /// Number of backends of an agent.
    #[serde(default)]
    pub(super) backends: u32,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SavedLayout {
    /// False until the volume exists. A setup that was interrupted is not resumed.
    complete: bool,
    mount: PathBuf,
    options: DevClusterOptions,
    members: Vec<DevMember>,
}

/// Data directory of a dev cluster and its saved layout.
#[derive(Debug)]
pub(super) struct DevLayout {
    dir: PathBuf,
    plan: SavedLayout,
    /// The options of this start for the metadata nodes, which save them.
    pub(super) notify: NotifyChange,
}

impl DevLayout {
    /// Chooses names and free loopback ports for a new cluster in `dir`, which is created if missing, and saves
    /// them.
    pub(super) fn create(
        dir: &Path,
        mount: &Path,
        options: DevClusterOptions,
    ) -> anyhow::Result<Self> {
        std::fs::create_dir_all(dir).with_context(|| format!("creating {}", dir.display()))?;
        let mut members = metads(options.locations);
        members.extend(agents(&options));
        // Keep all listeners open until the last port is chosen, so that no two processes get the same port.
        let mut listeners = Vec::new();
        for member in &mut members {
            let listener = TcpListener::bind((address_of(&member.location, &options), 0))
                .context("looking for a free port")?;
            member.address = listener.local_addr()?.to_string();
            listeners.push(listener);
        }
        members.push(DevMember {
            name: "mount".to_owned(),
            kind: MemberKind::Mount,
            location: CLIENT_LOCATION.to_owned(),
            address: mount.display().to_string(),
            backends: 0,
        });
        let layout = Self {
            dir: dir.to_owned(),
            plan: SavedLayout {
                complete: false,
                mount: mount.to_owned(),
                options,
                members,
            },
            notify: NotifyChange::default(),
        };
        layout.save()?;
        Ok(layout)
    }

    /// Reads the layout saved in `dir`.
    pub(super) fn load(dir: &Path) -> anyhow::Result<Self> {
        let dir = dir.canonicalize().with_context(|| {
            format!(
                "{} is not the data directory of a dev cluster",
                dir.display()
            )
        })?;
        let file = Self::file(&dir);
        let text = std::fs::read_to_string(&file).with_context(|| {
            format!(
                "{} is not the data directory of a dev cluster: reading {}",
                dir.display(),
                file.display()
            )
        })?;
        let plan = toml::from_str(&text).with_context(|| format!("{}", file.display()))?;
        Ok(Self {
            dir,
            plan,
            notify: NotifyChange::default(),
        })
    }

    /// Whether `dir` contains a saved layout.
    pub(super) fn exists(dir: &Path) -> bool {
        Self::file(dir).exists()
    }

    fn file(dir: &Path) -> PathBuf {
        dir.join("dev.toml")
    }

    fn save(&self) -> anyhow::Result<()> {
        let file = Self::file(&self.dir);
        let text = toml::to_string_pretty(&self.plan)?;
        // The cluster cannot start without this file, and every start writes it. A power failure must leave either the
        // old text or the new text.
        write_private(&file, text.as_bytes()).with_context(|| format!("writing {}", file.display()))
    }

    /// Marks the setup as complete: the volume exists, and the cluster can be started again.
    pub(super) fn set_complete(&mut self) -> anyhow::Result<()> {
        self.plan.complete = true;
        self.save()
    }

    /// Whether the setup was completed; see [`Self::set_complete`].
    pub(super) fn is_complete(&self) -> bool {
        self.plan.complete
    }

    /// Changes the mount point.
    pub(super) fn move_mount(&mut self, mount: &Path) -> anyhow::Result<()> {
        self.plan.mount = mount.to_owned();
        for member in &mut self.plan.members {
            if member.kind == MemberKind::Mount {
                member.address = mount.display().to_string();
            }
        }
        self.save()
    }

    /// Adds or removes the S3 gateway, which every start may choose.
    pub(super) fn set_gateway(&mut self, is_wanted: bool) -> anyhow::Result<()> {
        self.plan
            .members
            .retain(|member| member.kind != MemberKind::Gateway);
        if is_wanted {
            let listener =
                TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).context("looking for a free port")?;
            self.plan.members.push(DevMember {
                name: "s3".to_owned(),
                kind: MemberKind::Gateway,
                location: CLIENT_LOCATION.to_owned(),
                address: listener.local_addr()?.to_string(),
                backends: 0,
            });
        }
        self.save()
    }

    /// Data directory of the cluster.
    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Cluster file of the admin.
    pub(super) fn cluster_file(&self) -> PathBuf {
        self.dir.join("cluster.toml")
    }

    /// Recovery kit of the volume.
    pub(super) fn kit_file(&self) -> PathBuf {
        self.dir.join("volume.kit")
    }

    /// Mount point of the volume.
    pub(super) fn mount(&self) -> &Path {
        &self.plan.mount
    }

    /// Options given at creation.
    pub(super) fn options(&self) -> &DevClusterOptions {
        &self.plan.options
    }

    pub(super) fn members(&self) -> &[DevMember] {
        &self.plan.members
    }

    /// Processes of one kind.
    pub(super) fn of_kind(&self, kind: MemberKind) -> impl Iterator<Item = &DevMember> {
        self.members()
            .iter()
            .filter(move |member| member.kind == kind)
    }

    /// Selects processes by their name or location. Fails if a name is unknown.
    pub(super) fn select(&self, names: &[String]) -> anyhow::Result<Vec<&DevMember>> {
        let mut selected = Vec::<&DevMember>::new();
        for name in names {
            // The location `client` selects the third metad and the mount.
            let matches = |member: &&DevMember| member.name == *name || member.location == *name;
            let found: Vec<&DevMember> = self.members().iter().filter(matches).collect();
            if found.is_empty() {
                let known: Vec<&str> = self.members().iter().map(|m| m.name.as_str()).collect();
                bail!(
                    "no process or location is named {name}; the processes are {}",
                    known.join(", ")
                );
            }
            for member in found {
                if !selected.contains(&member) {
                    selected.push(member);
                }
            }
        }
        Ok(selected)
    }
}

/// The loopback address of a location. Behind links, each location has its own.
fn address_of(location: &str, options: &DevClusterOptions) -> IpAddr {
    let locations = options.location_names();
    match locations.iter().position(|name| name == location) {
        Some(host) if options.link.is_some() => AddressPlan::Loopback.address(host, 1),
        _ => Ipv4Addr::LOCALHOST.into(),
    }
}

fn metads(locations: u32) -> Vec<DevMember> {
    let place = |number: u32| match number {
        1 => "loc1".to_owned(),
        2 if locations >= 2 => "loc2".to_owned(),
        _ => CLIENT_LOCATION.to_owned(),
    };
    (1..=3)
        .map(|number| DevMember {
            name: format!("metad-{number}"),
            kind: MemberKind::Metad,
            location: place(number),
            address: String::new(),
            backends: 0,
        })
        .collect()
}

fn agents(options: &DevClusterOptions) -> Vec<DevMember> {
    let mut agents = Vec::new();
    let per_location = options.backends.min(AGENTS_PER_LOCATION);
    for location in 1..=options.locations {
        for agent in 1..=per_location {
            // Distribute the backends evenly. If their number is odd, the first agent gets one more.
            let backends = (options.backends + per_location - agent) / per_location;
            agents.push(DevMember {
                name: format!("agent-loc{location}-{agent}"),
                kind: MemberKind::Agent,
                location: format!("loc{location}"),
                address: String::new(),
                backends,
            });
        }
    }
    agents
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Options {
        #[command(flatten)]
        options: DevClusterOptions,
    }

    fn layout(arguments: &[&str]) -> (tempfile::TempDir, DevLayout) {
        let dir = tempfile::tempdir().unwrap();
        let options = Options::parse_from([&["dev"], arguments].concat()).options;
        let layout = DevLayout::create(dir.path(), Path::new("/mnt/x"), options).unwrap();
        (dir, layout)
    }

    fn names(members: &[&DevMember]) -> Vec<String> {
        members.iter().map(|member| member.name.clone()).collect()
    }

    #[test]
    fn the_default_layout_matches_the_contract() {
        let (_dir, layout) = layout(&[]);
        let all: Vec<(&str, &str, u32)> = layout
            .members()
            .iter()
            .map(|m| (m.name.as_str(), m.location.as_str(), m.backends))
            .collect();
        let expected = [
            ("metad-1", "loc1", 0),
            ("metad-2", "loc2", 0),
            ("metad-3", "client", 0),
            ("agent-loc1-1", "loc1", 2),
            ("agent-loc1-2", "loc1", 2),
            ("agent-loc2-1", "loc2", 2),
            ("agent-loc2-2", "loc2", 2),
            ("mount", "client", 0),
        ];
        assert_eq!(all, expected);
    }

    #[test]
    fn a_location_selects_all_its_processes() {
        let (_dir, layout) = layout(&[]);
        let selected = layout
            .select(&["loc1".into(), "agent-loc1-1".into()])
            .unwrap();
        assert_eq!(
            names(&selected),
            ["metad-1", "agent-loc1-1", "agent-loc1-2"]
        );
        let error = layout.select(&["loc9".into()]).unwrap_err().to_string();
        assert!(error.contains("loc9"), "{error}");
    }

    #[test]
    fn a_saved_layout_is_loaded_unchanged() {
        let (dir, mut layout) = layout(&["--backends", "3", "--locations", "1"]);
        layout.set_complete().unwrap();
        let again = DevLayout::load(dir.path()).unwrap();
        assert_eq!(again.members(), layout.members());
        assert_eq!(again.options(), layout.options());
        assert!(again.is_complete());
        let backends: Vec<u32> = again
            .of_kind(MemberKind::Agent)
            .map(|m| m.backends)
            .collect();
        assert_eq!(backends, [2, 1]);
    }

    /// The layout was written in place without a sync. After a power failure it was empty, and the cluster did
    /// not start again.
    #[test]
    fn the_layout_is_saved_atomically() {
        use std::io::Read as _;
        let (dir, mut layout) = layout(&[]);
        let mut before = std::fs::File::open(DevLayout::file(dir.path())).unwrap();
        layout.set_complete().unwrap();
        let mut text = String::new();
        before.read_to_string(&mut text).unwrap();
        assert!(text.contains("complete = false"), "{text}");
        assert!(DevLayout::load(dir.path()).unwrap().is_complete());
    }
}

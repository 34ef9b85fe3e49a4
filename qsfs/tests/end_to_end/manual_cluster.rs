//! A cluster that a test sets up by hand, beginning with the metadata node `m1` at `ams`.

use crate::harness::daemons;
use qsfs_jepsen_tests::Daemons;
use qsfs_jepsen_tests::binary::{Binary, CommandOutput};
use qsfs_jepsen_tests::daemons::printed_tokens;

pub(crate) struct ManualCluster {
    pub(crate) daemons: Daemons,
    /// The program with the cluster file of the admin.
    pub(crate) qsfs: Binary,
    /// What the bootstrap has printed.
    pub(crate) printed: Vec<String>,
    /// The addresses of the metadata nodes and of the agents, in the order in which they have joined.
    pub(crate) metads: Vec<String>,
    pub(crate) agents: Vec<String>,
}

impl ManualCluster {
    /// Runs `qsfs metad bootstrap` with these options.
    pub(crate) fn bootstrap(options: &str) -> Self {
        let mut daemons = daemons();
        let options: Vec<_> = options.split_whitespace().collect();
        let (address, printed, qsfs) = daemons.bootstrap("m1", &options);
        Self {
            daemons,
            qsfs,
            printed,
            metads: vec![address],
            agents: Vec::new(),
        }
    }

    /// As [`Self::bootstrap`], and joins `m2` and `m3` with the printed tokens.
    pub(crate) fn with_three_nodes(options: &str) -> Self {
        let mut cluster = Self::bootstrap(options);
        let tokens = printed_tokens(&cluster.printed, "metad");
        for (name, location, token) in [("m2", "par", &tokens[0]), ("m3", "fra", &tokens[1])] {
            let address = cluster.daemons.join_metad(name, location, token);
            cluster.metads.push(address);
        }
        cluster
    }

    pub(crate) fn join_metad(&mut self, name: &str, location: &str) {
        let token = self.qsfs.create_token("metad");
        self.metads
            .push(self.daemons.join_metad(name, location, &token));
    }

    /// Returns the address of the agent.
    pub(crate) fn join_agent(
        &mut self,
        name: &str,
        location: &str,
        disks: u32,
        options: &[&str],
    ) -> String {
        let token = self.qsfs.create_token("agent");
        let address = self
            .daemons
            .join_agent(name, location, &token, disks, options);
        self.agents.push(address.clone());
        address
    }

    /// Waits until so many metadata nodes are healthy, and so many backends are up.
    pub(crate) fn wait_for(&self, nodes: u32, backends: usize) {
        let what = format!("{nodes} healthy nodes and {backends} backends");
        self.qsfs.wait_status(&what, |status| {
            let up = status
                .backends
                .iter()
                .filter(|backend| backend.state == "up");
            status.quorum.healthy == nodes && up.count() == backends
        });
    }

    pub(crate) fn run(&self, arguments: &[&str]) -> CommandOutput {
        self.qsfs.run(arguments)
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.daemons.path(name)
    }
}

//! Former names of released items. Each module here is re-exported by the module in which its names once stood.

#![expect(
    missing_docs,
    reason = "each deprecation note refers to the documented item"
)]

use crate::sim::plan::SimFault;
use crate::sim::world::{NetworkFaults, SimWorld};
use qsfs_metad::environment::Environment;
use std::sync::Arc;

pub(crate) mod root {
    #[deprecated = "use `CommandOutput`"]
    pub type Outcome = crate::CommandOutput;

    pub mod history {
        pub use crate::crash_consistency::check;

        #[deprecated = "use `crash_consistency::CrashHistory`"]
        pub type History = crate::crash_consistency::CrashHistory;
        #[deprecated = "use `crash_consistency::DirectoryModel`"]
        pub type Model = crate::crash_consistency::DirectoryModel;
        #[deprecated = "use `crash_consistency::FileOperation`"]
        pub type Operation = crate::crash_consistency::FileOperation;
    }
}

pub(crate) mod metad {
    #[deprecated = "use `metad::sandbox`"]
    pub mod privately {
        pub use crate::metad::sandbox::*;
    }

    #[deprecated = "use `metad::testbed`"]
    pub mod arena {
        pub use crate::metad::testbed::*;
    }
}

pub(crate) mod binary {
    #[deprecated = "use `binary::CommandOutput`"]
    pub type Outcome = crate::binary::CommandOutput;
}

pub(crate) mod metad_linearizable {
    #[deprecated = "use `metad::checkers::linearizable::SearchLimits`"]
    pub type Limits = crate::metad::checkers::linearizable::SearchLimits;
}

pub(crate) mod metad_history {
    #[deprecated = "use `metad::history::EventKind`"]
    pub type Kind = crate::metad::history::EventKind;
    #[deprecated = "use `metad::history::OpenCall`"]
    pub type Call<'a> = crate::metad::history::OpenCall<'a>;
}

pub(crate) mod metad_plan {
    #[deprecated = "use `metad::plan::FaultStep`"]
    pub type Step = crate::metad::plan::FaultStep;
    #[deprecated = "use `metad::plan::Target`"]
    pub type Whom = crate::metad::plan::Target;
    #[deprecated = "use `metad::plan::FaultKind`"]
    pub type Kind = crate::metad::plan::FaultKind;
}

pub(crate) mod metad_report {
    #[deprecated = "use `metad::report::RunReport`"]
    pub type Report = crate::metad::report::RunReport;
}

pub(crate) mod metad_run {
    #[deprecated = "use `metad::run::RunOptions`"]
    pub type Options = crate::metad::run::RunOptions;
}

pub(crate) mod metad_testbed {
    #[deprecated = "use `metad::testbed::TestbedNode`"]
    pub type Node = crate::metad::testbed::TestbedNode;
    #[deprecated = "use `metad::testbed::Testbed`"]
    pub type Arena = crate::metad::testbed::Testbed;
}

pub(crate) mod sim {
    pub mod watch {
        #[deprecated = "use `sim::apply_observer::ApplyObserver`"]
        pub type Watch = crate::sim::apply_observer::ApplyObserver;
    }

    #[deprecated = "use `sim::SimOptions`"]
    pub type Options = crate::sim::SimOptions;
    #[deprecated = "use `sim::SimReport`"]
    pub type Report = crate::sim::SimReport;
}

pub(crate) mod sim_plan {
    #[deprecated = "use `sim::plan::FaultPlan`"]
    pub type Plan = crate::sim::plan::FaultPlan;
    #[deprecated = "use `sim::plan::SimFault`"]
    pub type Fault = crate::sim::plan::SimFault;
}

pub(crate) mod sim_net {
    #[deprecated = "use `sim::net::UnreliableRaft`"]
    pub type Unreliable = crate::sim::net::UnreliableRaft;
}

pub(crate) mod sim_world {
    #[deprecated = "use `sim::world::NodeHandles`"]
    pub type Doors = crate::sim::world::NodeHandles;
    #[deprecated = "use `sim::world::MessageFate`"]
    pub type Fate = crate::sim::world::MessageFate;
    #[deprecated = "use `sim::world::NetworkFaults`"]
    pub type Weather = crate::sim::world::NetworkFaults;
    #[deprecated = "use `sim::world::SimWorld`"]
    pub type World = crate::sim::world::SimWorld;
}

pub(crate) mod tree {
    #[deprecated = "use `tree::TreeSummary`"]
    pub type Summary = crate::tree::TreeSummary;
}

impl SimFault {
    #[doc(hidden)]
    #[deprecated = "use `SimFault::MessageLoss`"]
    #[expect(non_snake_case, reason = "it stands in for a variant")]
    pub fn Weather(percent: u8) -> Self {
        Self::MessageLoss(percent)
    }
}

impl SimWorld {
    #[doc(hidden)]
    #[deprecated = "use `set_network_faults`"]
    pub fn set_weather(&self, weather: NetworkFaults) {
        self.set_network_faults(weather);
    }

    #[doc(hidden)]
    #[deprecated = "use `environment`"]
    pub fn ground(self: &Arc<Self>, node: usize) -> Environment {
        self.environment(node)
    }
}

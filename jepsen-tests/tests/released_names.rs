//! The names of released versions still compile.

#![expect(deprecated, unused_imports, reason = "this test pins the former names")]

use qsfs_jepsen_tests::Outcome as _;
use qsfs_jepsen_tests::binary::Outcome as _;
use qsfs_jepsen_tests::history::{History as _, Model as _, Operation as _, check as _};
use qsfs_jepsen_tests::metad::arena::Node as _;
use qsfs_jepsen_tests::metad::arena::{Arena as _, Disk as _};
use qsfs_jepsen_tests::metad::checkers::linearizable::Limits as _;
use qsfs_jepsen_tests::metad::history::{Call as _, Kind as _};
use qsfs_jepsen_tests::metad::plan::Kind as _;
use qsfs_jepsen_tests::metad::plan::{Step as _, Whom as _};
use qsfs_jepsen_tests::metad::privately::is_inside as _;
use qsfs_jepsen_tests::metad::report::Report as _;
use qsfs_jepsen_tests::metad::run::Options as _;
use qsfs_jepsen_tests::metad::testbed::Arena as _;
use qsfs_jepsen_tests::sim::net::Unreliable as _;
use qsfs_jepsen_tests::sim::plan::Fault as _;
use qsfs_jepsen_tests::sim::plan::Plan as _;
use qsfs_jepsen_tests::sim::watch::Watch as _;
use qsfs_jepsen_tests::sim::world::{Doors as _, Fate as _, Weather as _, World as _};
use qsfs_jepsen_tests::sim::{Options as _, Report as _};
use qsfs_jepsen_tests::tree::Summary as _;

#[test]
fn the_former_name_of_a_fault_builds_the_same_fault() {
    use qsfs_jepsen_tests::sim::plan::Fault;
    assert!(matches!(Fault::Weather(5), Fault::MessageLoss(5)));
}

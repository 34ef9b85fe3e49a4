//! The names of released versions still compile.

#![expect(deprecated, unused_imports, reason = "this test pins the former names")]

use qsfs_jepsen_tests::Outcome as _;
use qsfs_jepsen_tests::binary::Outcome as _;
use qsfs_jepsen_tests::history::{History as _, Model as _, Operation as _, check as _};
use qsfs_jepsen_tests::metad::arena::{Arena as _, Disk as _};
use qsfs_jepsen_tests::metad::checkers::linearizable::Limits as _;
use qsfs_jepsen_tests::metad::history::{Call as _, Kind as _};
use qsfs_jepsen_tests::metad::plan::Kind as _;
use qsfs_jepsen_tests::metad::privately::is_inside as _;
use qsfs_jepsen_tests::metad::report::Report as _;
use qsfs_jepsen_tests::metad::run::Options as _;
use qsfs_jepsen_tests::metad::testbed::Arena as _;
use qsfs_jepsen_tests::sim::plan::Fault as _;
use qsfs_jepsen_tests::sim::{Options as _, Report as _};

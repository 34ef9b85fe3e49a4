//! The plan of a takeover, the status and the web page say what the second home can really do.

use super::machine::{INIT, Machine, Site, follow_advice, join};
use crate::filled_cluster::assert_has;
use qsfs_jepsen_tests::binary::tool;
use qsfs_jepsen_tests::requirements::has_programs;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{wait_for, wait_for_success};
use std::fs;

#[track_caller]
fn wait_for_page(machine: &Machine, words: &str) -> String {
    wait_for(words, || {
        let link = wait_for_success("a link", || machine.run("web")).stdout;
        let arguments = [
            "-skL",
            "--noproxy",
            "*",
            "-c",
            "cookies",
            link.lines().next().unwrap(),
        ];
        let page = tool(&machine.dir(), "curl", &arguments).stdout;
        holds(page.contains(words), &page).map(|()| page)
    })
}

/// The status promised a writer to a read-only kit, the page knew nothing, and the plan ignored a missing disk.
#[test]
fn a_read_only_kit_a_missing_disk_and_the_date_of_the_copy_are_named() {
    let Some(site) = Site::new().filter(|_| has_programs(&["curl"])) else {
        return;
    };
    let [mut ams, mut par] = ["ams", "par"].map(|name| site.machine(name));
    let token = ams.set_up_server(INIT);
    ams.run("key export-kit photos --read-only --kit ~/reader.kit")
        .ok();
    par.web = format!("{}:7480", par.address);
    par.set_up_server(&join(&token, "par").replace("photos.kit", "reader.kit"));
    fs::write(ams.mount().join("note"), "one").unwrap();
    ams.run("sync @-mount").ok();
    follow_advice(&ams, "whole location");
    ams.qsfs.wait_status("the kit", |status| {
        status.volumes[0].survives.contains("par can only read")
    });
    ams.shut_down();

    let page = wait_for_page(&par, "your files are here, as they were stored up to 2");
    assert_has(
        &page,
        &[
            "the main home, ams, does not answer",
            "Check the machine ams",
        ],
    );
    let plan = par.run("takeover --data @/data").ok().stdout;
    assert_has(
        &plan,
        &[" UTC", "have all data of photos", "a kit that may write"],
    );

    par.power_off();
    fs::rename(par.dir().join("b/qsfs"), par.dir().join("unplugged")).unwrap();
    par.power_on();
    wait_for_page(&par, "may lack some or all files of photos");
    let plan = par.run("takeover --data @/data").ok().stdout;
    assert_has(
        &plan,
        &[" UTC", "on par does not answer", "of photos cannot be read"],
    );
}

//! The event in which two S3 gateways and a shared mount write the volume, and the leading gateway ends.
//!
//! The bucket is a directory of the model, so all later events must keep its objects. The event also leaves an access
//! key, a policy, a lifecycle rule and an open upload of a public object. The next such event, or the end of the run,
//! must find those that belong to the tree which the volume has by then.

use super::MixedSoak;
use super::history::all_bytes;
use super::machine::MountMode;
use crate::CommandOutput;
use crate::s3::{
    GatewayProcess, PutLoad, PutPlan, S3Client, S3Credentials, StartedUpload, object_bytes,
};
use crate::soak::compare::{compare, name};
use crate::soak::plan::{FilePlace, SoakStep};
use anyhow::{Context as _, ensure};
use std::collections::BTreeMap;
use std::ops::Range;

/// The directory that is the bucket. No step uses it, and its name has the three characters that a bucket needs.
const BUCKET: u8 = 100;
const OBJECT_BYTES: usize = 70_001;
/// The least size of a part that is not the last one.
const PART_BYTES: usize = 5 << 20;
const POLICY: &str = r#"{"Statement":{"Effect":"Allow","Principal":"*",
    "Action":"s3:GetObject","Resource":"arn:aws:s3:::100/00"}}"#;
/// No jump of a clock is long enough for this rule.
const LIFECYCLE: &str = "<LifecycleConfiguration><Rule><ID>soak</ID><Filter/><Status>Enabled</Status>\
    <Expiration><Days>36500</Days></Expiration></Rule></LifecycleConfiguration>";
/// PUTs that a gateway must answer before and after the leading gateway ends.
const PROGRESS_PUTS: u64 = 6;
/// Number of seeds for each user of [`MixedSoak::object_seed`].
const SEEDS_PER_USE: u64 = 1 << 17;

/// How the leading gateway ends while both gateways store objects.
#[derive(Debug, Clone, Copy)]
enum GatewayEnd {
    Stop,
    Kill,
    Destroy,
}

/// What an event has left in the volume that only a gateway shows.
pub(super) struct GatewayLeftovers {
    key: S3Credentials,
    is_key_removed: bool,
    /// Whether the volume may have gone back since, which suspends public access and lifecycle rules.
    pub(super) may_be_suspended: bool,
    /// It has one part, with the bytes of `part_seed`.
    upload: StartedUpload,
    part_seed: u64,
    etags: BTreeMap<String, String>,
}

fn place(name: u8) -> FilePlace {
    FilePlace {
        directory: BUCKET,
        name,
    }
}

impl MixedSoak {
    /// No answered request may be lost.
    pub(super) fn serve_s3(&mut self) -> anyhow::Result<()> {
        self.unmount_writers();
        let mut leading = self.start_gateway("gateway-1");
        leading.wait_until_leading(self.cluster());
        let mut other = self.start_gateway("gateway-2");
        self.mount_shared(self.writer)?;
        self.use_up_leftovers(&other)?;

        let key = self.create_key(&other);
        let client = leading.client(&key);
        client.put(&name(BUCKET), &[]).ok();
        self.volume.model.tree.create_directory(BUCKET);
        let part_seed = self.object_seed(0);
        client
            .put(&format!("{BUCKET}?policy"), POLICY.as_bytes())
            .ok();
        client
            .put(&format!("{BUCKET}?lifecycle"), LIFECYCLE.as_bytes())
            .ok();
        let mut upload =
            client.start_upload_with(&format!("{BUCKET}/parts"), &[("x-amz-acl", "public-read")]);
        client.upload_part(&mut upload, &object_bytes(part_seed, PART_BYTES));

        let client = other.client(&key);
        self.end_gateway_under_load(&mut leading, &client, &key)?;
        self.change_objects_on_mount()?;
        self.volume.model.tree.gateway_event = Some(self.report.events);
        self.history.record(&self.volume.model);
        let leftovers = GatewayLeftovers {
            key,
            is_key_removed: false,
            may_be_suspended: false,
            upload,
            part_seed,
            etags: self.compare_bucket(&client)?,
        };
        self.gateway_leftovers.insert(self.report.events, leftovers);
        self.replace_snapshot()?;

        other.stop();
        self.mount(self.writer, MountMode::Plain)?;
        self.expect_writer(self.writer)?;
        self.expect_no_loss()
    }

    /// A gateway on a new machine must find what the events have left. The volume has no writer afterwards.
    pub(super) fn check_gateway_at_the_end(&mut self) -> anyhow::Result<()> {
        if !self.gateway_leftovers.is_empty() {
            self.unmount_writers();
            let mut gateway = self.start_gateway("gateway-3");
            self.use_up_leftovers(&gateway)?;
            gateway.stop();
        }
        Ok(())
    }

    /// A gateway keeps the real time, because it refuses signatures of another time.
    fn start_gateway(&self, machine: &str) -> GatewayProcess {
        self.say(format_args!("  {machine} serves"));
        let line = format!("s3 serve {} --kit {} --metrics off", self.name, self.kit);
        let mut command = self.cluster().binary().command();
        command.args(self.words(line));
        GatewayProcess::spawn(command, &self.cluster().data().join(machine))
    }

    fn create_key(&self, gateway: &GatewayProcess) -> S3Credentials {
        S3Credentials::from_output(self.key_command(
            gateway,
            "create",
            &format!("--bucket {BUCKET} --json"),
        ))
    }

    fn key_command(&self, gateway: &GatewayProcess, verb: &str, options: &str) -> CommandOutput {
        let state = gateway.state.display();
        self.qsfs(format_args!(
            "s3 key {verb} {} {options} --state-dir {state}",
            self.name
        ))
    }

    /// The first seed for one of eight uses in this event. It lies between the seeds of steps and of shared writers.
    fn object_seed(&self, number: u64) -> u64 {
        (1 << 30) + (self.report.events % 1_024 * 8 + number) * SEEDS_PER_USE
    }

    fn start_load(&self, client: &S3Client, number: u64, keys: Range<u64>) -> PutLoad {
        let plan = PutPlan {
            bucket: name(BUCKET),
            keys,
            bytes: OBJECT_BYTES,
            first_seed: self.object_seed(number),
        };
        PutLoad::start(client, plan)
    }

    /// Only requests to the gateway that ends may fail. The objects of both gateways are added to the model.
    fn end_gateway_under_load(
        &mut self,
        leading: &mut GatewayProcess,
        other: &S3Client,
        key: &S3Credentials,
    ) -> anyhow::Result<()> {
        let mut interrupted = self.start_load(&leading.client(key), 1, 0..3);
        let mut continued = self.start_load(other, 2, 3..6);
        self.write_files()?;
        interrupted.wait_for_answers(PROGRESS_PUTS)?;
        let end = self.choose(&[GatewayEnd::Stop, GatewayEnd::Kill, GatewayEnd::Destroy]);
        self.say(format_args!("  the leading gateway ends: {end:?}"));
        match end {
            GatewayEnd::Stop => leading.stop(),
            GatewayEnd::Kill => leading.kill(),
            GatewayEnd::Destroy => leading.destroy(),
        }
        continued.wait_for_answers(PROGRESS_PUTS)?;
        continued.stop()?;
        let tree = &mut self.volume.model.tree;
        for load in [interrupted, continued] {
            for (number, seed) in load.check(other)? {
                let file = tree.create(place(number.try_into()?));
                tree.contents_mut(file).write(0, OBJECT_BYTES as u64, seed);
            }
        }
        self.history.record(&self.volume.model);
        self.report.trees += 1;
        compare(self.cluster().mount(), &self.volume.model.tree)
            .context("the shared mount does not show at once what the gateways have stored")?;
        Ok(())
    }

    /// Changes one object, and creates another.
    fn change_objects_on_mount(&mut self) -> anyhow::Result<()> {
        for number in [0, 6] {
            self.request(&SoakStep::Write {
                file: place(number),
                offset: 0,
                bytes: 1_000,
                seed: self.object_seed(3) + u64::from(number),
            })?;
        }
        Ok(())
    }

    /// Compares the listing and all objects with the model. Returns the ETag of each key.
    fn compare_bucket(&self, client: &S3Client) -> anyhow::Result<BTreeMap<String, String>> {
        let tree = &self.volume.model.tree;
        let mut etags = BTreeMap::new();
        for (number, file) in &tree.directories()[&BUCKET] {
            let key = name(*number);
            let reply = client.get(&format!("{BUCKET}/{key}")).ok();
            let is_same = reply.body == all_bytes(tree.contents(*file));
            ensure!(is_same, "the object {key} differs from the model");
            etags.insert(key, reply.header("etag").to_owned());
        }
        let listed = client.list(&name(BUCKET));
        ensure!(etags.keys().eq(&listed), "the bucket lists {listed:?}");
        Ok(etags)
    }

    /// Checks what belongs to the present tree, and removes it. The keys of all other events must be refused.
    fn use_up_leftovers(&mut self, gateway: &GatewayProcess) -> anyhow::Result<()> {
        if let Some(event) = self.volume.model.tree.gateway_event.take() {
            self.say(format_args!(
                "  the objects, the upload and the key of event {event} are checked"
            ));
            let left = &self.gateway_leftovers[&event];
            // A restore brings back the bucket, but not a key that was removed.
            let key = match left.is_key_removed {
                true => &self.create_key(gateway),
                false => &left.key,
            };
            let client = gateway.client(key);
            let etags = self.compare_bucket(&client)?;
            ensure!(
                etags == left.etags,
                "the ETags were {:?}, and are {etags:?}",
                left.etags
            );

            let whole = object_bytes(left.part_seed, PART_BYTES + OBJECT_BYTES);
            let mut upload = left.upload.clone();
            client.upload_part(&mut upload, &whole[PART_BYTES..]);
            client.complete_upload(&upload);
            if left.may_be_suspended {
                let (name, state) = (&self.name, gateway.state.display());
                self.qsfs(format_args!(
                    "s3 confirm {name} --state-dir {state} --apply"
                ))
                .ok();
            }
            let completed = client.get(&format!("{BUCKET}/parts")).ok();
            ensure!(completed.body == whole, "the upload has other bytes");
            let expiration = completed.header("x-amz-expiration");
            ensure!(
                expiration.contains("rule-id=\"soak\""),
                "it expires: {expiration}"
            );
            for (key, expected) in [("parts", 200), ("00", 200), ("01", 403), ("", 403)] {
                let status = client.anonymous_status(&format!("{BUCKET}/{key}"))?;
                ensure!(status == expected, "without a key, {key:?} gives {status}");
            }

            for key in client.list(&name(BUCKET)) {
                client.delete(&format!("{BUCKET}/{key}")).ok();
            }
            client.delete(&name(BUCKET)).ok();
            self.key_command(gateway, "rm", &key.id).ok();
            self.gateway_leftovers
                .entry(event)
                .and_modify(|left| left.is_key_removed = true);
            self.volume.model.tree.remove_directory(BUCKET);
            self.history.record(&self.volume.model);
        }
        for (event, left) in &self.gateway_leftovers {
            let reply = gateway.client(&left.key).get(&name(BUCKET));
            ensure!(
                reply.status == 403,
                "the key of event {event} is not refused: {reply:?}"
            );
        }
        Ok(())
    }
}

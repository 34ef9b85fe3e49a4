//! Decides what becomes of the changes that the losing side of a takeover has made.
//!
//! A choice of the loser is its change if neither the common state nor the winner has it. A change that only adds
//! protection is applied. Every other change is listed with the command that repeats it. The losing machine may have
//! been stolen, so nothing is applied that deletes data, gives access, or shuts out the machines of the winner.

#[cfg(test)]
mod tests;

use crate::state::State;
use crate::state::command::Command;
use crate::state::graces::Grace;
use crate::state::kv::{Kv, KvError, MemoryKv};
use qsfs_metad_state::internal::{
    Choice, ChoiceDigest, ChoiceMerge, CommonState, LostChange, VolumeChoice, duration_argument,
};
use qsfs_proto::api::{ClusterSettings, Intent, KnownClient, Mutation, Role, Secret, Volume};
use qsfs_zstor::id::{MetadId, VolumeId};
use qsfs_zstor::policy::Policy;
use std::collections::BTreeSet;

/// No longer retention or grace is applied, because nobody could end it early.
const APPLIED_MS_MAX: u64 = 366 * 24 * 3_600_000;
/// The access rules with which S3 gateways end an access. Any other rule grants one.
const ENDING_RULES: [&str; 2] = ["private", "removed"];
/// Longer texts are truncated.
const TEXT_BYTES_MAX: usize = 512;

/// What a node that has lost has told, and what the leader knows about it.
pub(crate) struct LosingNode {
    /// It is `None` if only a label tells of that node.
    pub(crate) id: Option<MetadId>,
    pub(crate) start_s: u64,
    pub(crate) position: (u64, u64),
    pub(crate) choices: Vec<Choice>,
    /// False if the owner has given the machine up. Its protections are then only listed.
    pub(crate) is_trusted: bool,
    /// The certificates that the machines of the winner need.
    pub(crate) spared: BTreeSet<String>,
}

pub(crate) fn plan<K: Kv>(state: &State<K>, loser: &LosingNode) -> Result<ChoiceMerge, KvError> {
    let common = state
        .common_states()?
        .into_iter()
        .find(|common| common.start_s == loser.start_s);
    let digests = |choices: &[Choice]| BTreeSet::from_iter(choices.iter().map(Choice::digest));
    let present = state.choices()?;
    let of_winner = digests(&present);
    let of_loser = digests(&loser.choices);
    let mut comparison = ChoiceComparison {
        state,
        loser,
        common: common.as_ref().map(|common| &common.digests),
        steps: Vec::new(),
    };
    // A node that is behind the common state differs from it only by older choices.
    let is_ahead = loser.id.is_none()
        || common
            .as_ref()
            .is_none_or(|common| common.position < loser.position);
    if is_ahead {
        for choice in &present {
            if comparison.is_common(choice) && !of_loser.contains(&choice.digest()) {
                comparison.ended(choice)?;
            }
        }
        for choice in &loser.choices {
            if !comparison.is_common(choice) && !of_winner.contains(&choice.digest()) {
                comparison.made(choice)?;
            }
        }
    }
    Ok(ChoiceMerge {
        node: loser.id,
        steps: comparison.steps,
        common: (is_ahead && loser.is_trusted).then_some(CommonState {
            start_s: loser.start_s,
            position: loser.position,
            digests: of_loser,
        }),
    })
}

/// Returns the state from which the two sides went apart, if the loser of the last takeover has written this label
/// afterwards, and none of its nodes has told what it knows. After a restore, the owner wants no later change back.
pub(crate) fn common_state_of_label<K: Kv>(
    state: &State<K>,
    label: &State<MemoryKv>,
) -> Result<Option<CommonState>, KvError> {
    let (start_s, written_ms) = (label.restarted_at_s()?, label.log_time_ms()?);
    let merged = state.lost_changes()?.merged_nodes;
    let is_new = state
        .taken_over_at_ms()?
        .is_some_and(|copy_ms| copy_ms < written_ms)
        && label
            .members()?
            .iter()
            .all(|node| !merged.contains(&node.id));
    let last = state
        .common_states()?
        .into_iter()
        .max_by_key(|common| common.start_s);
    Ok(last.filter(|common| is_new && common.start_s == start_s))
}

/// Works like [`plan`] for a label, which has neither tokens nor a position in the log. The losing node may still
/// return with those, and with later changes.
pub(crate) fn plan_for_label<K: Kv>(
    state: &State<K>,
    (mut label, common): (State<MemoryKv>, &CommonState),
    is_trusted: bool,
    spared: BTreeSet<String>,
) -> Result<ChoiceMerge, KvError> {
    label.use_outlined_retention()?;
    let mut choices = label.choices()?;
    choices.extend(state.choices()?.into_iter().filter(|choice| {
        matches!(choice, Choice::OpenToken { .. }) && common.digests.contains(&choice.digest())
    }));
    let loser = LosingNode {
        id: None,
        start_s: common.start_s,
        position: common.position,
        choices,
        is_trusted,
        spared,
    };
    plan(state, &loser)
}

struct ChoiceComparison<'a, K> {
    state: &'a State<K>,
    loser: &'a LosingNode,
    /// It is `None` if an older version took over. A difference may then also be a change of the winner.
    common: Option<&'a BTreeSet<ChoiceDigest>>,
    steps: Vec<(Option<Command>, LostChange)>,
}

fn duration_or_off(ms: u64) -> String {
    match ms {
        0 => "off".to_owned(),
        _ => duration_argument(ms),
    }
}

fn policy_options(policy: &Policy) -> String {
    format!(
        "--policy {policy} --survive location={},node={}",
        policy.survive_locations, policy.survive_nodes
    )
}

impl<K: Kv> ChoiceComparison<'_, K> {
    fn is_common(&self, choice: &Choice) -> bool {
        self.common
            .is_some_and(|common| common.contains(&choice.digest()))
    }

    fn push(
        &mut self,
        command: Option<Command>,
        is_protection: bool,
        (what, repeat): (&str, &str),
    ) {
        let who = match self.loser.is_trusted {
            true => "the side that lost a takeover",
            false => "a machine that is no longer part of the cluster",
        };
        let had = if self.common.is_some() {
            "had"
        } else {
            "may have"
        };
        // The owner will paste the command into a shell, and parts of it come from the other machine.
        let plain = |text: &str| {
            let is_plain = |char: char| char.is_ascii_alphanumeric() || " -_.,:=+/@".contains(char);
            text[..text.floor_char_boundary(TEXT_BYTES_MAX)].replace(|char| !is_plain(char), "_")
        };
        let text = format!("{who} {had} {}: `qsfs {}`", plain(what), plain(repeat));
        let command = command.filter(|_| self.loser.is_trusted);
        self.steps.push((
            command,
            LostChange {
                text,
                is_protection,
            },
        ));
    }

    fn list(&mut self, what: &str, repeat: &str) {
        self.push(None, false, (what, repeat));
    }

    fn protect(&mut self, mutation: Mutation, what: &str, repeat: &str) {
        self.push(Some(Command::Mutation(mutation)), true, (what, repeat));
    }

    /// Handles a common choice that the winner still has, and the loser has ended or replaced.
    fn ended(&mut self, choice: &Choice) -> Result<(), KvError> {
        let of_loser = &self.loser.choices;
        match choice {
            Choice::OpenToken { prefix } => {
                let revoke = Mutation::RevokeToken {
                    prefix: prefix.clone(),
                };
                self.protect(
                    revoke,
                    "used or revoked a token",
                    &format!("token revoke {prefix}"),
                );
            }
            Choice::RepairLimit { location, .. } => {
                let replaces = |new: &Choice| matches!(new, Choice::RepairLimit { location: at, .. } if at == location);
                if !of_loser.iter().any(replaces) {
                    self.list(
                        "removed a limit of repairs",
                        &format!("heal limit {location} off"),
                    );
                }
            }
            Choice::Volume(id, ended) => match (self.state.volume(*id)?, ended) {
                (Some(Volume { name, .. }), VolumeChoice::Exists) => {
                    self.list(&format!("removed {name}"), &format!("volume rm {name}"));
                }
                (Some(volume), VolumeChoice::AccessRule { name, value })
                    if !ENDING_RULES.contains(&value.0.as_str())
                        && of_loser.contains(&Choice::Volume(*id, VolumeChoice::Exists)) =>
                {
                    // If the loser has replaced the rule, a later step of the same entry sets the new one.
                    self.set_rule(&volume, *name, Secret(String::new()));
                }
                _ => {}
            },
            _ => {}
        }
        Ok(())
    }

    /// Handles a choice that only the loser has.
    fn made(&mut self, choice: &Choice) -> Result<(), KvError> {
        match choice {
            Choice::Certificate {
                name,
                role,
                subject,
                fenced,
            } => {
                let client = KnownClient {
                    name: name.clone(),
                    role: *role,
                    subject: subject.clone(),
                    since_ms: self.state.log_time_ms()?,
                    fenced: false,
                    kits: Vec::new(),
                };
                self.certificate(client, *fenced)?;
            }
            // Whoever tries such a token is told to create a new one.
            Choice::OpenToken { .. } => {}
            // The new common state keeps that node out, unless it is here already.
            Choice::RemovedNode { name, .. } => {
                if self
                    .state
                    .members()?
                    .iter()
                    .any(|member| member.name == *name)
                {
                    self.push(
                        None,
                        true,
                        ("removed a metadata node", &format!("metad remove {name}")),
                    );
                }
            }
            Choice::Grace(grace, grace_ms) => self.grace(*grace, *grace_ms)?,
            Choice::ClusterOption(option) => {
                self.list(
                    "changed a setting",
                    &format!("--local-admin metad settings {option}"),
                );
            }
            Choice::RepairLimit { location, limit } => {
                self.list("limited repairs", &format!("heal limit {location} {limit}"));
            }
            Choice::Backend { id, node, intent } => match (
                self.state.backend(*id)?.map(|known| known.intent),
                intent,
            ) {
                (None | Some(Intent::Retire), Intent::Drain | Intent::Retire) => {}
                (_, Intent::Serve) => self.list(
                    &format!(
                        "added backend {id}. If the cluster still lacks that disk, run on {node}"
                    ),
                    "backend attach DIR=SIZE",
                ),
                (_, Intent::Drain) => self.list("drained a disk", &format!("backend drain {id}")),
                (_, Intent::Retire) => {
                    self.list("drained a disk", &format!("backend drain {id}"));
                    self.list("retired a disk", &format!("backend retire {id}"));
                }
            },
            Choice::Volume(id, choice) => match self.state.volume(*id)? {
                Some(volume) => self.of_volume(&volume, choice)?,
                None => self.of_missing_volume(*id, choice)?,
            },
        }
        Ok(())
    }

    fn certificate(&mut self, client: KnownClient, is_fenced: bool) -> Result<(), KvError> {
        let name = client.name.clone();
        let is_known = self.state.client(&name)?.is_some();
        let fence = format!("--local-admin client fence {name}");
        // The fence of a metadata node is its removal.
        if client.role == Role::Metad || self.state.is_fenced(&name)? {
            return Ok(());
        }
        if !is_known {
            // Its certificate is valid here too, and only a known name can be fenced. That gives nobody any right.
            let change = LostChange {
                text: "a certificate was not recorded".to_owned(),
                is_protection: false,
            };
            self.steps
                .push((Some(Command::RecordClient(client)), change));
        }
        if is_fenced && self.loser.spared.contains(&name) {
            let what = format!("fenced {name}, which this cluster uses and still accepts");
            self.push(None, true, (&what, &fence));
        } else if is_fenced {
            let what = format!("fenced {name}");
            self.protect(Mutation::FenceClients { names: vec![name] }, &what, &fence);
        } else if !is_known {
            self.list(
                &format!("issued the certificate {name}, which stays valid. If it is not yours"),
                &fence,
            );
        }
        Ok(())
    }

    fn grace(&mut self, grace: Grace, grace_ms: u64) -> Result<(), KvError> {
        let (option, mutation) = match grace {
            Grace::Volume => ("volume-grace", Mutation::SetVolumeGrace { grace_ms }),
            Grace::Tombstone => {
                let settings = ClusterSettings {
                    tombstone_grace_ms: grace_ms,
                    ..self.state.settings()?
                };
                ("tombstone-grace", Mutation::SetSettings(settings))
            }
        };
        let repeat = format!("metad settings --{option} {}", duration_argument(grace_ms));
        let is_longer = grace_ms > self.state.wanted_grace_ms(grace)?;
        let command =
            (is_longer && grace_ms <= APPLIED_MS_MAX).then_some(Command::Mutation(mutation));
        self.push(command, is_longer, ("changed a grace", &repeat));
        Ok(())
    }

    fn of_missing_volume(&mut self, id: VolumeId, choice: &VolumeChoice) -> Result<(), KvError> {
        if let VolumeChoice::Name(name) = choice
            && !self.is_common(&Choice::Volume(id, VolumeChoice::Exists))
        {
            let options = self.loser.choices.iter().filter_map(|choice| match choice {
                Choice::Volume(of, VolumeChoice::Policy(policy)) if *of == id => {
                    Some(policy_options(policy))
                }
                Choice::Volume(
                    of,
                    VolumeChoice::Retention {
                        wanted_ms: ms @ 1..,
                        ..
                    },
                ) if *of == id => Some(format!("--retain {}", duration_argument(*ms))),
                _ => None,
            });
            let options = Vec::from_iter(options).join(" ");
            match self.state.kept_volume(id)? {
                Some(removed) => self.list(
                    &format!("brought {name} back"),
                    &format!("volume undelete {}", removed.name),
                ),
                None => self.list(
                    &format!(
                        "created {name}. Keep its kit, without which its files cannot be read"
                    ),
                    &format!("volume create {name} {options} --kit {name}-again.kit"),
                ),
            }
        }
        Ok(())
    }

    fn of_volume(&mut self, volume: &Volume, choice: &VolumeChoice) -> Result<(), KvError> {
        let name = &volume.name;
        match choice {
            VolumeChoice::Exists => {}
            VolumeChoice::Retention {
                retain_ms,
                wanted_ms,
            } => self.retention(volume, *retain_ms, *wanted_ms)?,
            VolumeChoice::RequiresKeyProof(true) => {
                let require = Mutation::RequireKeyProof {
                    volume: volume.id,
                    required: true,
                };
                self.protect(
                    require,
                    "required a proof of the key",
                    &format!("key require-proof {name} yes"),
                );
            }
            VolumeChoice::RequiresKeyProof(false) => {
                self.list(
                    "ended the proof of the key",
                    &format!("key require-proof {name} no"),
                );
            }
            VolumeChoice::AccessRule {
                name: rule,
                value: new,
            } => {
                let value = self.state.access_rule(volume.id, rule)?;
                // Without a common state, the winner may have removed the rule.
                let is_unset = value.0.is_empty() && self.common.is_some();
                let grants = !ENDING_RULES.contains(&value.0.as_str());
                let present =
                    Choice::Volume(volume.id, VolumeChoice::AccessRule { name: *rule, value });
                // A rule grants nothing without its attribute in the volume, which the loser cannot bring.
                if is_unset
                    || ENDING_RULES.contains(&new.0.as_str())
                    || (grants && self.is_common(&present))
                {
                    self.set_rule(volume, *rule, new.clone());
                }
            }
            VolumeChoice::Key(_) => {
                let what = format!(
                    "rotated the key of {name}. Keep the kit of that rotation, export stranded data, and rotate again"
                );
                self.push(
                    None,
                    true,
                    (
                        &what,
                        &format!("key rotate {name} --new-kit {name}-again.kit"),
                    ),
                );
            }
            VolumeChoice::Policy(policy) => {
                let repeat = format!("--local-admin volume set {name} {}", policy_options(policy));
                self.list("changed a policy", &repeat);
            }
            VolumeChoice::Option(option) => {
                // It is not applied, because it would keep the owner from recovering the cluster with the kit.
                let is_protection = option == "--kit-recovers-cluster no";
                let repeat = format!("--local-admin volume set {name} {option}");
                self.push(None, is_protection, ("changed a setting", &repeat));
            }
            VolumeChoice::Drills { every_ms } => {
                let repeat = format!("drill {name} --schedule {}", duration_or_off(*every_ms));
                self.list("changed the schedule of drills", &repeat);
            }
            VolumeChoice::Name(new) => {
                self.list("renamed a volume", &format!("volume rename {name} {new}"))
            }
        }
        Ok(())
    }

    fn set_rule(&mut self, volume: &Volume, name: [u8; 16], value: Secret) {
        let check = format!("s3 key list {}", volume.name);
        let set = Mutation::SetAccessRule {
            volume: volume.id,
            name,
            value,
        };
        self.protect(
            set,
            "changed S3 keys or public buckets, which may still give access",
            &check,
        );
        // Gateways remember rules until the volume changes.
        self.list(
            "changed S3 keys or public buckets. Restart the gateways, and add what is missing",
            &check,
        );
    }

    fn retention(
        &mut self,
        volume: &Volume,
        retain_ms: u64,
        wanted_ms: u64,
    ) -> Result<(), KvError> {
        let present = self.state.retention(volume.id)?;
        let mut final_ms = present
            .shortening
            .map_or(present.retain_ms, |change| change.value_ms);
        let repeat = |ms| {
            format!(
                "--local-admin volume set {} --retain {}",
                volume.name,
                duration_or_off(ms)
            )
        };
        // To ask for the present retention again cancels a reduction.
        let asked_ms = if retain_ms > present.retain_ms {
            retain_ms
        } else {
            wanted_ms
        };
        let asked_ms = asked_ms.min(APPLIED_MS_MAX.max(present.retain_ms));
        if asked_ms > final_ms {
            let set = Mutation::SetRetention {
                volume: volume.id,
                retain_ms: asked_ms,
            };
            self.protect(set, "a longer retention", &repeat(asked_ms));
            final_ms = asked_ms;
        }
        if wanted_ms != final_ms {
            self.list("another retention", &repeat(wanted_ms));
        }
        Ok(())
    }
}

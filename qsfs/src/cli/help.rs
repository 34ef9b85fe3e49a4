//! Groups the commands in `qsfs --help`, which clap cannot do by itself.

use clap::Command;

/// The headings in their order, each with its commands.
const GROUPS: [(&str, &[&str]); 8] = [
    ("Start here", &["init", "join", "status"]),
    (
        "Daily use",
        &[
            "move", "snapshot", "mirror", "sync", "mount", "umount", "doctor", "explain",
        ],
    ),
    (
        "Volumes and mounts",
        &[
            "volume", "cache", "quota", "limit", "info", "watch", "gc", "s3",
        ],
    ),
    (
        "Disks and machines",
        &["backend", "location", "token", "takeover"],
    ),
    (
        "Checks and recovery",
        &[
            "fsck",
            "drill",
            "history",
            "heal",
            "scrub",
            "extract",
            "recover",
            "key",
            "certificate",
        ],
    ),
    (
        "Monitoring",
        &["health", "top", "web", "audit", "bench", "support-bundle"],
    ),
    ("Other commands", &["dev", "completions", "version"]),
    (
        "Advanced, and setting up by hand",
        &["metad", "agent", "client", "zdb", "kubernetes", "csi"],
    ),
];

const MANUAL: &str = "`qsfs COMMAND --help` shows the options of a command, with examples.
The manual is /usr/share/doc/qsfs/docs/README.md, or docs/README.md in the source.
If you are new to QSFS, begin with guide/tutorial.md there.";

/// Returns the top-level command with a help that lists its commands in groups.
pub(super) fn with_groups(program: Command) -> Command {
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (heading, names) in GROUPS {
        let commands = names.iter().filter_map(|name| {
            let about = program.find_subcommand(name)?.get_about()?;
            Some(Command::new(name).about(about.clone()))
        });
        let mut group = Command::new("")
            .subcommands(commands)
            .subcommand_help_heading(heading)
            .disable_help_flag(true)
            .disable_help_subcommand(true)
            .max_term_width(super::HELP_COLUMNS_MAX)
            .help_template("{all-args}");
        template += &format!("{}\n", group.render_help().ansi());
    }
    let heading = program.get_styles().get_header();
    template += &format!("{heading}Global options:{heading:#}\n{{options}}\n\n{MANUAL}");
    program.help_template(template)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;
    use clap::CommandFactory;

    #[test]
    fn the_help_lists_every_command_once_between_the_first_steps_and_the_manual() {
        let help = with_groups(Cli::command()).render_help().to_string();
        let commands = help
            .lines()
            .filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
        let commands: Vec<_> = commands
            .filter(|word| word.starts_with(char::is_alphabetic))
            .collect();
        assert_eq!(commands[..3], ["init", "join", "status"], "{help}");
        assert_eq!(
            commands[commands.len() - 6..][..3],
            ["metad", "agent", "client"],
            "{help}"
        );
        assert!(help.trim_end().ends_with(MANUAL), "{help}");
        for command in Cli::command().get_subcommands() {
            let name = command.get_name();
            let listed = help.matches(&format!("\n  {name} ")).count();
            assert_eq!(
                listed,
                usize::from(!command.is_hide_set()),
                "{name} in {help}"
            );
        }
    }

    /// The global options were once shuffled among those of each command.
    #[test]
    fn the_global_options_stand_apart_in_the_help_of_every_command() {
        let mut program = Cli::command();
        program.build();
        let mut commands: Vec<_> = program.get_subcommands().cloned().collect();
        while let Some(mut command) = commands.pop() {
            if command.get_name() == "help" {
                continue;
            }
            commands.extend(command.get_subcommands().cloned());
            let help = command.render_help().to_string();
            let (_, last) = help
                .split_once("\nGlobal options:\n")
                .unwrap_or_else(|| panic!("{help}"));
            let flags = last
                .lines()
                .filter_map(|line| line.strip_prefix("      --")?.split([' ', '[']).next());
            assert_eq!(
                Vec::from_iter(flags),
                ["cluster", "local-admin", "metad", "log-level"],
                "{help}"
            );
        }
    }
}

//! The commands of the protocol and their names.

/// A command of the protocol.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ZdbCommand {
    Get,
    GetPart,
    Set,
    SetX,
    Del,
    MGet,
    Exists,
    Check,
    Length,
    KeyTime,
    Scan,
    ScanX,
    RScan,
    KScan,
    KeyCur,
    History,
    Ping,
    Hello,
    Time,
    Info,
    Auth,
    Select,
    NsNew,
    NsDel,
    NsList,
    NsSet,
    NsInfo,
    NsJump,
    Reload,
    Flush,
    DbSize,
    Wait,
    Hooks,
    Index,
    Data,
    Mirror,
    Master,
    Stop,
    Tail,
    Peek,
    Label,
    Class,
    Asterisk,
    Lengths,
    Positions,
}

/// Names of the commands, the most frequent ones first.
const NAMES: [(&str, ZdbCommand); 45] = [
    ("GET", ZdbCommand::Get),
    ("SET", ZdbCommand::Set),
    ("DEL", ZdbCommand::Del),
    ("TAIL", ZdbCommand::Tail),
    ("GETPART", ZdbCommand::GetPart),
    ("SETX", ZdbCommand::SetX),
    ("MGET", ZdbCommand::MGet),
    ("EXISTS", ZdbCommand::Exists),
    ("CHECK", ZdbCommand::Check),
    ("LENGTH", ZdbCommand::Length),
    ("KEYTIME", ZdbCommand::KeyTime),
    ("SCAN", ZdbCommand::Scan),
    ("SCANX", ZdbCommand::ScanX),
    ("RSCAN", ZdbCommand::RScan),
    ("KSCAN", ZdbCommand::KScan),
    ("KEYCUR", ZdbCommand::KeyCur),
    ("HISTORY", ZdbCommand::History),
    ("PING", ZdbCommand::Ping),
    ("HELLO", ZdbCommand::Hello),
    ("TIME", ZdbCommand::Time),
    ("INFO", ZdbCommand::Info),
    ("AUTH", ZdbCommand::Auth),
    ("SELECT", ZdbCommand::Select),
    ("NSNEW", ZdbCommand::NsNew),
    ("NSDEL", ZdbCommand::NsDel),
    ("NSLIST", ZdbCommand::NsList),
    ("NSSET", ZdbCommand::NsSet),
    ("NSINFO", ZdbCommand::NsInfo),
    ("NSJUMP", ZdbCommand::NsJump),
    ("RELOAD", ZdbCommand::Reload),
    ("FLUSH", ZdbCommand::Flush),
    ("DBSIZE", ZdbCommand::DbSize),
    ("WAIT", ZdbCommand::Wait),
    ("HOOKS", ZdbCommand::Hooks),
    ("INDEX", ZdbCommand::Index),
    ("DATA", ZdbCommand::Data),
    ("MIRROR", ZdbCommand::Mirror),
    ("MASTER", ZdbCommand::Master),
    ("STOP", ZdbCommand::Stop),
    ("PEEK", ZdbCommand::Peek),
    ("LABEL", ZdbCommand::Label),
    ("CLASS", ZdbCommand::Class),
    ("*", ZdbCommand::Asterisk),
    ("LENGTHS", ZdbCommand::Lengths),
    ("POSITIONS", ZdbCommand::Positions),
];

impl ZdbCommand {
    /// The commands of version 0.7.0 with their names. The list cannot grow, because its length is part of its type.
    pub const NAMES: [(&'static str, Self); 43] =
        *NAMES.first_chunk().expect("commands are only added");

    /// All commands with their names, for tests that send each of them.
    #[doc(hidden)]
    pub const ALL: &'static [(&'static str, Self)] = &NAMES;

    /// Look up a command by its full name, ignoring case. The original accepts any prefix; no known
    /// client needs that, and a typing error should not run another command. As in the original, an
    /// empty name is `*`.
    pub(super) fn named(name: &[u8]) -> Option<Self> {
        if name.is_empty() {
            return Some(Self::Asterisk);
        }
        let found = NAMES
            .iter()
            .find(|(known, _)| known.as_bytes().eq_ignore_ascii_case(name));
        found.map(|(_, command)| *command)
    }

    /// The name with which a request begins.
    pub fn name(self) -> &'static str {
        let found = NAMES.iter().find(|(_, command)| *command == self);
        found.map_or("", |(name, _)| name)
    }

    /// True if the command can run while earlier writes of the connection are in progress. All
    /// others must see those writes.
    pub(super) fn may_overtake_writes(self) -> bool {
        matches!(self, Self::Set | Self::SetX | Self::Del | Self::Ping)
    }
}

#[cfg(test)]
mod tests {
    use super::{NAMES, ZdbCommand};

    #[test]
    fn names_are_complete_case_insensitive_and_unique() {
        for (number, (name, command)) in NAMES.iter().enumerate() {
            assert_eq!(
                ZdbCommand::named(name.to_ascii_lowercase().as_bytes()),
                Some(*command)
            );
            assert_eq!(command.name(), *name);
            assert!(NAMES[..number].iter().all(|(other, _)| other != name));
        }
        assert_eq!(ZdbCommand::named(b""), Some(ZdbCommand::Asterisk));
        for unknown in [&b"G"[..], b"GE", b"GETX", b"S", b"P", b"PINGPING"] {
            assert_eq!(ZdbCommand::named(unknown), None);
        }
    }
}

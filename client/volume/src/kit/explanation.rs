//! The sentences at the top of a kit, for a reader who has never heard of QSFS, such as an heir.
//!
//! Lines have at most 76 columns besides the name of the volume, so that printers and mail programs do not wrap them.

const COMMAND: &str = "qsfs extract --kit KIT --from DISK --from DISK --to DIR";

/// What is needed besides the kit, and what to do. `kit` says what stands for KIT in the command.
fn how_to_get_the_files(kit: &str) -> String {
    format!(
        "You also need the program qsfs (QSFS 0.9.0 or later) on a Linux computer,\n\
         and enough of the disks, which may be in several homes. Then run:\n\
         \n    {COMMAND}\n\n\
         KIT is {kit}, each DISK is the folder of one disk, and DIR is a\n\
         new folder for the files. The command changes nothing on the disks, and\n\
         says if it needs more of them. The manual of QSFS explains this in\n\
         docs/guide/disks-and-kit.md.\n"
    )
}

/// The comment at the top of a kit file.
///
/// The last checksum of a file covers this text. After a change of a word, a kit that an editor has saved again is read
/// from its second copy, unless the former text is tried too.
pub(super) fn of_file(volume: &str) -> String {
    let text = format!(
        "QSFS recovery kit of the volume \"{volume}\"\n\n\
         This file is the key to files that are stored, encrypted, on several\n\
         disks. Whoever has it can read those files; without it, nobody can. Keep\n\
         it secret, and keep a copy away from the disks and their computers.\n\n\
         {}\n\
         While the computers with the disks still run, this shows the files in DIR:\n\
         \n    qsfs mount {volume} DIR --kit KIT -o ro\n",
        how_to_get_the_files("this file")
    );
    let comment = |line: &str| format!("{}\n", format!("# {line}").trim_end());
    text.lines().map(comment).collect::<String>() + "\n"
}

/// The text above the numbered lines of a paper kit.
pub(super) fn of_paper(volume: &str, lines: u16) -> String {
    format!(
        "QSFS paper kit of the volume \"{volume}\"\n\n\
         This page is the key to files that are stored, encrypted, on several\n\
         disks. Whoever has it can read those files; without it, nobody can. Keep\n\
         it secret, and away from the disks and their computers.\n\n\
         To get the files, type all {lines} numbered lines below into a text file, each\n\
         with its number and its ending. Spaces do not matter. The long numbers\n\
         have only 0 to 9 and a to f. If you make a slip, qsfs names the line.\n\n\
         {}\n",
        how_to_get_the_files("that file")
    )
}

/// The text at the top of a part of a split kit.
pub(super) fn of_part(volume: &str, number: u8, parts: u8, needed: u8) -> String {
    format!(
        "Part {number} of {parts} of the QSFS recovery kit of the volume \"{volume}\"\n\n\
         The kit is the key to files that are stored, encrypted, on several disks.\n\
         It was split into {parts} parts, which are kept in different places. Any {needed}\n\
         parts restore it, and fewer reveal nothing. Keep this part secret.\n\n\
         To get the files, save {needed} different parts as text files, and join them:\n\
         \n    qsfs key combine{} --kit KIT\n\n\
         {}\n",
        match needed {
            ..=5 => " PART".repeat(needed.into()),
            _ => " PART PART...".to_owned(),
        },
        how_to_get_the_files("the joined kit")
    )
}

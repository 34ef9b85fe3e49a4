//! Decodes text files that are copied by hand: recovery kits, cluster files, PEM files and join tokens.
//!
//! Editors, mail programs and Windows may change the encoding, line ends and white space of such files. These have no
//! meaning there, so this module reverts the changes.
//!
//! [`decode`] only removes a byte-order mark from valid UTF-8. [`tidy`] reverts all other changes. Use it for values
//! that contain no white space, quotation marks or other characters that it replaces, or when the decoded text does not
//! parse.

use zeroize::Zeroizing;

/// Number of characters in a line of PEM.
const PEM_COLUMNS: usize = 64;

/// Decodes UTF-8, UTF-16LE or UTF-16BE, each with or without a byte-order mark. Invalid parts become U+FFFD.
pub fn decode(bytes: &[u8]) -> Zeroizing<String> {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let units = bytes.as_chunks::<2>().0.iter().map(|pair| unit(*pair));
        char::decode_utf16(units)
            .map(|unit| unit.unwrap_or(char::REPLACEMENT_CHARACTER))
            .collect()
    };
    Zeroizing::new(match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] => String::from_utf8_lossy(rest).into_owned(),
        // All these files start with an ASCII character.
        [1..=255, 0, ..] => utf16(bytes, u16::from_le_bytes),
        [0, 1..=255, ..] => utf16(bytes, u16::from_be_bytes),
        _ => String::from_utf8_lossy(bytes).into_owned(),
    })
}

/// Reverts changes by mail programs and editors: other line ends and spaces, invisible characters, trailing spaces,
/// typographic quotation marks, `> ` at the start of quoted lines, Markdown fences, and quoted-printable encoding.
pub fn tidy(text: &str) -> Zeroizing<String> {
    let text = Zeroizing::new(text.replace("\r\n", "\n"));
    let mut plain = Zeroizing::new(String::with_capacity(text.len()));
    plain.extend(text.chars().filter_map(|char| match char {
        '\n' | '\r' | '\u{b}' | '\u{c}' | '\u{85}' | '\u{2028}' | '\u{2029}' => Some('\n'),
        '“' | '”' | '„' | '‟' => Some('"'),
        '‘' | '’' => Some('\''),
        char if char.is_whitespace() => Some(' '),
        char => (!is_invisible(char)).then_some(char),
    }));
    // Quoted-printable encodes `=` as `=3D`, and every TOML file contains a `=`. In base64, only `=` can follow a `=`.
    if plain.contains("=3D") || plain.contains("=3d") {
        plain = unquote_printable(&plain);
    }
    let mut lines = Zeroizing::new(String::with_capacity(plain.len()));
    for line in plain.lines() {
        let line = line.trim_start_matches(['>', ' ']).trim_end();
        if !line.starts_with("```") {
            lines.push_str(line);
            lines.push('\n');
        }
    }
    lines
}

/// Removes all white space and invisible characters from a value that should have none.
pub fn compact(value: &str) -> Zeroizing<String> {
    let is_meant = |char: &char| !char.is_whitespace() && !is_invisible(*char);
    Zeroizing::new(value.chars().filter(is_meant).collect())
}

/// Extracts the PEM block of a text and wraps it at 64 characters, whatever the indentation and line breaks were.
/// Returns `None` unless there is exactly one.
pub fn pem(text: &str) -> Option<Zeroizing<String>> {
    let (_, rest) = text.split_once("BEGIN ")?;
    let label = rest
        .split(|char: char| char != ' ' && !char.is_ascii_alphanumeric())
        .next()?
        .trim_end();
    let (body, _) = rest[label.len()..].split_once(&format!("END {label}"))?;
    // A colon means that there are PEM headers, which QSFS never writes.
    if label.is_empty() || body.contains(':') || rest.contains("BEGIN ") {
        return None;
    }
    let is_base64 = |char: &char| char.is_ascii_alphanumeric() || "+/=".contains(*char);
    let base64: Zeroizing<String> = Zeroizing::new(body.chars().filter(is_base64).collect());
    let mut block = Zeroizing::new(String::with_capacity(text.len() + 64));
    block.push_str(&format!("-----BEGIN {label}-----\n"));
    for line in base64.as_bytes().chunks(PEM_COLUMNS) {
        block.extend(line.iter().copied().map(char::from));
        block.push('\n');
    }
    block.push_str(&format!("-----END {label}-----\n"));
    Some(block)
}

/// Whether a character is invisible and may have been added by copying: control characters, zero-width characters, soft
/// hyphens, direction marks.
fn is_invisible(char: char) -> bool {
    char.is_control()
        || matches!(char, '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}' | '\u{feff}')
}

/// Decodes quoted-printable text.
fn unquote_printable(text: &str) -> Zeroizing<String> {
    let mut bytes = Zeroizing::new(Vec::with_capacity(text.len()));
    let mut rest = text.as_bytes();
    while let Some((first, more)) = rest.split_first() {
        rest = more;
        if *first != b'=' {
            bytes.push(*first);
            continue;
        }
        let digit = |at: usize| char::from(*more.get(at)?).to_digit(16);
        if let (Some(high), Some(low)) = (digit(0), digit(1)) {
            bytes.extend(u8::try_from(high << 4 | low));
            rest = &more[2..];
            continue;
        }
        // A soft line break; spaces may have been added after it.
        let spaces = more.iter().take_while(|byte| **byte == b' ').count();
        match more.get(spaces) {
            Some(b'\n') => rest = &more[spaces + 1..],
            _ => bytes.push(*first),
        }
    }
    Zeroizing::new(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn every_encoding_is_read() {
        let text = "key = \"ab\" # für\n";
        let little = utf16(text, u16::to_le_bytes);
        let big = utf16(text, u16::to_be_bytes);
        for bytes in [
            text.as_bytes().to_vec(),
            [&b"\xef\xbb\xbf"[..], text.as_bytes()].concat(),
            little.clone(),
            [&b"\xff\xfe"[..], &little].concat(),
            big.clone(),
            [&b"\xfe\xff"[..], &big].concat(),
        ] {
            assert_eq!(*decode(&bytes), text, "{bytes:?}");
        }
        assert_eq!(*decode(b"# f\xfcr"), "# f\u{fffd}r");
        assert_eq!(*decode(b""), "");
    }

    #[test]
    fn changes_by_mail_programs_are_reverted() {
        let text = "a = \"bc\"\nlong = 1\nb64==\n";
        for changed in [
            "a = \"bc\"\r\nlong = 1\r\nb64==\r\n",
            "a = \"bc\"\rlong = 1\rb64==",
            "> a = \"bc\"\n> long = 1  \n>b64==\n",
            "a\u{a0}= “b\u{200b}c”\n\tlong = 1\t\nb64==\n\u{1a}",
            "```toml\na = \"bc\"\nlong = 1\nb64==\n```",
            "a =3D \"bc\"\nlo=\nng =3D 1\nb64=3D=3D\n",
        ] {
            let tidy = tidy(changed);
            assert_eq!(tidy.trim_end(), text.trim_end(), "{changed:?}");
        }
    }

    #[test]
    fn a_pem_block_is_found_in_any_layout() {
        let body = format!("{}\n{}=", "A".repeat(64), "b/+".repeat(5));
        let good = format!("-----BEGIN PRIVATE KEY-----\n{body}\n-----END PRIVATE KEY-----\n");
        let joined = good.replace('\n', " ");
        let indented = format!("  {}", good.replace('\n', "\r\n    "));
        for changed in [&good, &joined, &indented] {
            assert_eq!(*pem(changed).unwrap(), good, "{changed:?}");
        }
        assert!(pem("-----BEGIN PRIVATE KEY-----\nAAAA").is_none());
        assert!(pem(&good.repeat(2)).is_none());
    }
}

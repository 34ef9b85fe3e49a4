//! What must hold for any input. `frontends/s3/fuzz` searches for a counterexample, and the tests here take samples.

#![expect(clippy::unwrap_used, reason = "tests")]

use super::bucket_policy::{BucketPolicy, PublicAction, fits};
use super::chunks::ChunkDecoder;
use super::form_policy::FormPolicy;
use super::signature::Signature;
use super::url::{Query, copy_source, parse_path, url_encode};
use super::{headers, xml};
use bytes::Bytes;
use data_encoding::BASE64;
use http::{HeaderMap, Request};
use s3s::dto::{CopySource, Delete};
use s3s::xml::{Deserialize, Deserializer};
use std::collections::BTreeMap;

/// The time of the requests in the corpus.
const NOW: i64 = 1_767_225_600;

/// The first byte chooses the parser.
pub(crate) fn parse(input: &[u8]) {
    let Some((choice, input)) = input.split_first() else {
        return;
    };
    let text = String::from_utf8_lossy(input);
    match choice % 6 {
        0 => no_request_is_signed_with_an_unknown_secret(&text),
        1 => assert_eq!(decode_chunks(input, 1), decode_chunks(input, 100)),
        2 => a_key_arrives_unchanged(&text),
        3 => drop(deleted_keys(input)),
        4 => policies_allow_only_what_they_name(&text),
        _ => patterns_fit_as_defined(&text),
    }
}

/// The first line is the target, and each further one is a header or the field of a form.
fn no_request_is_signed_with_an_unknown_secret(text: &str) {
    let mut lines = text.lines();
    let request = Request::builder().uri(lines.next().unwrap_or_default());
    let pairs = Vec::from_iter(lines.filter_map(|line| line.split_once(':')));
    let fields = pairs
        .iter()
        .map(|&(name, value)| (name.into(), value.into()));
    let mut signatures = vec![Signature::of_form(&fields.collect())];
    let request = pairs.iter().fold(request, |request, &(name, value)| {
        request.header(name, value)
    });
    if let Ok((head, ())) = request.body(()).map(Request::into_parts) {
        let query = Query::parse(head.uri.query());
        let _ = (
            parse_path(None, head.uri.path()),
            headers::normalized(&head.headers, &query),
        );
        signatures.push(Signature::of_request(&head, &query, None, NOW));
    }
    for signature in signatures.into_iter().flatten().flatten() {
        assert!(signature.verify("unknown").is_err());
    }
}

fn decode_chunks(body: &[u8], packet_bytes: usize) -> Option<(Vec<u8>, HeaderMap)> {
    let mut decoder = ChunkDecoder::new(None);
    let mut decoded = Vec::new();
    for mut packet in body.chunks(packet_bytes).map(Bytes::copy_from_slice) {
        while let Some(data) = decoder.decode(&mut packet).ok()? {
            decoded.extend(data);
        }
    }
    Some((decoded, decoder.finish().ok()?))
}

fn deleted_keys(sent: &[u8]) -> Option<Vec<String>> {
    let simple = xml::simplified(sent).ok()?;
    let delete = Delete::deserialize(&mut Deserializer::new(simple.as_bytes())).ok()?;
    Some(
        delete
            .objects
            .into_iter()
            .map(|object| object.key)
            .collect(),
    )
}

fn a_key_arrives_unchanged(key: &str) {
    if key.is_empty() || key.len() > 1024 || key.contains('\0') {
        return;
    }
    let encoded = url_encode(key);
    let path = parse_path(None, &format!("/bucket/{encoded}")).unwrap();
    assert_eq!(path.get_object_key(), Some(key));
    for encoded in [encoded.replace("%20", "+"), encoded] {
        assert_eq!(
            Query::parse(Some(&format!("prefix={encoded}"))).get("prefix"),
            Some(key)
        );
        let source = CopySource::parse(&copy_source(&format!("bucket/{encoded}")).unwrap());
        assert!(
            matches!(source, Ok(CopySource::Bucket { key: found, version_id: None, .. }) if *found == *key)
        );
    }
    let references = String::from_iter(key.chars().map(|char| format!("&#{};", u32::from(char))));
    let section = format!("<![CDATA[{}]]>", key.replace("]]>", "]]]]><![CDATA[>"));
    for written in [references, section] {
        let body =
            format!("<Delete><!--<![CDATA[--><Object><Key>{written}</Key></Object></Delete>");
        assert_eq!(deleted_keys(body.as_bytes()), Some(vec![key.to_owned()]));
    }
    assert!(
        xml::well_formed(key)
            .chars()
            .all(|char| xml::is_allowed(char) && char != '\r')
    );
}

fn policies_allow_only_what_they_name(text: &str) {
    // An escape could spell any name.
    let lacks = |name| !text.to_ascii_lowercase().contains(name) && !text.contains("\\u");
    if let Ok(policy) = BucketPolicy::parse("bucket", text) {
        assert!(!(lacks("s3:listbucket") && policy.allows(PublicAction::ListBucket, "")));
        assert!(!(lacks("s3:getobject") && policy.allows(PublicAction::GetObject, "key")));
    }
    if let Ok(policy) = FormPolicy::parse(&BASE64.encode(text.as_bytes())) {
        let fields = BTreeMap::from([("acl".to_owned(), "public-read".to_owned())]);
        assert!(!(lacks("acl") && policy.check(&fields, NOW).is_ok()));
    }
}

fn patterns_fit_as_defined(text: &str) {
    fn by_definition(pattern: &[char], key: &[char]) -> bool {
        match (pattern, key) {
            ([], _) => key.is_empty(),
            (['*', rest @ ..], _) => {
                (0..=key.len()).any(|taken| by_definition(rest, &key[taken..]))
            }
            ([wanted, rest @ ..], [found, key @ ..]) => {
                [*found, '?'].contains(wanted) && by_definition(rest, key)
            }
            _ => false,
        }
    }
    let chars = Vec::from_iter(text.chars().take(14));
    let (pattern, key) = chars.split_at(chars.len() * 2 / 5);
    let found = fits(&String::from_iter(pattern), &String::from_iter(key));
    assert_eq!(found, by_definition(pattern, key));
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    fn corpus() -> Vec<Vec<u8>> {
        let files = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/fuzz/corpus/requests"))
            .unwrap();
        let mut inputs =
            Vec::from_iter(files.map(|file| std::fs::read(file.unwrap().path()).unwrap()));
        inputs.sort();
        inputs
    }

    proptest! {
        #[test]
        fn changed_inputs_of_the_corpus_break_no_rule(
            mut input in prop::sample::select(corpus()),
            changes in vec(any::<(prop::sample::Index, u8)>(), 0..3),
        ) {
            for (index, byte) in changes {
                *index.get_mut(&mut input) = byte;
            }
            parse(&input);
        }

        #[test]
        fn any_key_arrives_unchanged(key in "([ +%&<>?#=/\r\n\x1b\u{feff}]|]]>|%2B|\\?versionId=|.){1,9}") {
            a_key_arrives_unchanged(&key);
        }

        #[test]
        fn any_pattern_fits_as_defined(text in "[ab*?]{0,5}[abé]{0,9}") {
            patterns_fit_as_defined(&text);
        }

        #[test]
        fn chunks_give_their_data_however_they_arrive(chunks in vec("[a0;\r\n]{1,40}", 0..5), bytes in 1..30_usize) {
            let encoded = chunks.iter().map(|chunk| format!("{:x}\r\n{chunk}\r\n", chunk.len()));
            let body = String::from_iter(encoded);
            prop_assert_eq!(decode_chunks(body.as_bytes(), bytes), None);
            let (data, trailers) = decode_chunks((body + "0\r\na: b\r\n\r\n").as_bytes(), bytes).unwrap();
            prop_assert_eq!((data, trailers["a"].as_bytes()), (chunks.concat().into_bytes(), &b"b"[..]));
        }
    }
}

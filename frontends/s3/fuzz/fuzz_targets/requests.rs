#![no_main]

// Only the parsers are built, because the whole gateway would need most of the workspace.
#[path = "../../src"]
#[expect(dead_code, reason = "the gateway uses the rest")]
mod gateway {
    pub(crate) mod protocol;
}

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| gateway::protocol::fuzzed::parse(bytes));

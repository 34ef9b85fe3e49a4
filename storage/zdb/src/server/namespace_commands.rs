//! Commands that deal with namespaces.

use super::RunningMode;
use super::resp::{INTERNAL, RespValue, engine_error};
use super::session::ClientSession;
use super::value_commands::WORM_DELETE;
use crate::engine::{
    DEFAULT_NAMESPACE, Engine, EngineError, HISTORY_VERSIONS_MAX, Mode, Namespace,
    NamespaceSettings,
};
use bytes::Bytes;
use std::fmt::Write;
use std::sync::Arc;

const NAME_BYTES_MAX: usize = 128;
/// Maximum lengths of a property's value and name.
const VALUE_BYTES_MAX: usize = 63;
const PROPERTY_BYTES_MAX: usize = 256;

fn name_argument(request: &[Bytes]) -> Result<&Bytes, RespValue> {
    let [_, name] = request else {
        return Err(RespValue::error("Unexpected arguments"));
    };
    checked_name(name)
}

fn checked_name(name: &Bytes) -> Result<&Bytes, RespValue> {
    match name.len() {
        0 => Err(RespValue::error("Invalid argument")),
        1..=NAME_BYTES_MAX => Ok(name),
        _ => Err(RespValue::error("Namespace too long")),
    }
}

fn find(session: &ClientSession, name: &[u8]) -> Option<Arc<Namespace>> {
    // The names of namespaces are UTF-8.
    let name = std::str::from_utf8(name).ok()?;
    session.server.engine.namespace(name)
}

/// Find the namespace that a request refers to.
pub(super) fn named(session: &ClientSession, name: &Bytes) -> Result<Arc<Namespace>, RespValue> {
    find(session, checked_name(name)?).ok_or_else(|| RespValue::error("Namespace not found"))
}

/// Run work that accesses the disk on a blocking thread.
pub(super) async fn blocking<T: Send + 'static>(
    session: &ClientSession,
    work: impl FnOnce(&Engine) -> Result<T, EngineError> + Send + 'static,
) -> Result<T, RespValue> {
    let engine = Arc::clone(&session.server.engine);
    match tokio::task::spawn_blocking(move || work(&engine)).await {
        Ok(result) => result.map_err(|error| engine_error(&error)),
        Err(_) => Err(RespValue::error("Unexpected Internal Error")),
    }
}

pub(super) async fn create(
    session: &ClientSession,
    request: &[Bytes],
) -> Result<RespValue, RespValue> {
    session.require_admin()?;
    let not_allowed = || RespValue::error("This name is not allowed");
    let name = std::str::from_utf8(name_argument(request)?).map_err(|_| not_allowed())?;
    if name == DEFAULT_NAMESPACE {
        return Err(not_allowed());
    }
    let name = name.to_owned();
    let mode = session.server.config.mode;
    let history = session.server.config.history_versions;
    let made = blocking(session, move |engine| {
        let namespace = engine.create_namespace(&name)?;
        if mode == RunningMode::Only(Mode::Sequential) || history > 0 {
            namespace.change_settings(|settings| {
                if mode == RunningMode::Only(Mode::Sequential) {
                    settings.mode = Mode::Sequential;
                }
                settings.history_versions = history;
            })?;
        }
        Ok(())
    });
    match made.await {
        Ok(()) => Ok(RespValue::ok()),
        Err(reply) if reply == RespValue::error(INTERNAL) => {
            Err(RespValue::error("Could not create namespace"))
        }
        Err(reply) => Err(reply),
    }
}

pub(super) async fn remove(
    session: &ClientSession,
    request: &[Bytes],
) -> Result<RespValue, RespValue> {
    session.require_admin()?;
    let name = name_argument(request)?;
    if name == DEFAULT_NAMESPACE {
        return Err(RespValue::error("Cannot remove default namespace"));
    }
    let namespace = find(session, name);
    let namespace = namespace.ok_or_else(|| RespValue::error("This namespace doesn't exists"))?;
    let own = session.namespace.as_ref();
    if own.is_some_and(|own| Arc::ptr_eq(own, &namespace)) {
        return Err(RespValue::error(
            "Cannot remove namespace you're currently using.",
        ));
    }
    let name = namespace.name().to_owned();
    match blocking(session, move |engine| engine.remove_namespace(&name)).await {
        Ok(()) => Ok(RespValue::ok()),
        Err(reply) if reply == RespValue::error(INTERNAL) => {
            Err(RespValue::error("Could not delete this namespace"))
        }
        Err(reply) => Err(reply),
    }
}

pub(super) fn list(session: &ClientSession) -> RespValue {
    let names = session.server.engine.namespace_names();
    RespValue::Array(names.into_iter().map(RespValue::bulk).collect())
}

/// Upper limit for the memory used by the answer to NSLIST.
pub(super) fn list_bytes_max(session: &ClientSession) -> usize {
    let names = session.server.engine.namespace_names().len();
    names * (NAME_BYTES_MAX + size_of::<RespValue>())
}

fn switch(value: &str) -> bool {
    value.starts_with('1')
}

/// Parse a number like `atoll` in C: use the leading digits; without any, the result is 0.
pub(super) fn leading_number(value: &str) -> u64 {
    let value = value.trim_start();
    let digits = value.strip_prefix('+').unwrap_or(value);
    let end = digits
        .find(|letter: char| !letter.is_ascii_digit())
        .unwrap_or(digits.len());
    match digits[..end].parse() {
        Ok(number) => number,
        Err(_) if end == 0 => 0,
        // The number is too large.
        Err(_) => u64::MAX,
    }
}

type SettingsChange = Box<dyn FnOnce(&mut NamespaceSettings) + Send>;

pub(super) async fn change(
    session: &ClientSession,
    request: &[Bytes],
) -> Result<RespValue, RespValue> {
    session.require_admin()?;
    let [_, name, property, value] = request else {
        return Err(RespValue::error("Unexpected arguments"));
    };
    if name.is_empty() || property.is_empty() || value.is_empty() {
        return Err(RespValue::error("Invalid argument"));
    }
    checked_name(name)?;
    if property.len() > PROPERTY_BYTES_MAX || value.len() > VALUE_BYTES_MAX {
        return Err(RespValue::error("Argument too long"));
    }
    let of_default = matches!(&property[..], b"mode" | b"lock" | b"freeze" | b"history");
    if name == DEFAULT_NAMESPACE && !of_default {
        return Err(RespValue::error("Cannot update default namespace"));
    }
    let namespace = named(session, name)?;
    let text = std::str::from_utf8(value).map(str::to_owned);
    let value = text.map_err(|_| RespValue::error("Invalid argument"))?;
    let change: SettingsChange = match &property[..] {
        b"maxsize" => Box::new(move |settings| settings.maxsize_bytes = leading_number(&value)),
        b"password" => {
            Box::new(move |settings| settings.password = (value != "*").then_some(value))
        }
        b"public" => Box::new(move |settings| settings.public = switch(&value)),
        b"worm" => Box::new(move |settings| settings.worm = switch(&value)),
        b"lock" => Box::new(move |settings| settings.locked = switch(&value)),
        b"freeze" => Box::new(move |settings| settings.frozen = switch(&value)),
        // An extension: the number of older versions available to HISTORY.
        b"history" => {
            let versions = u32::try_from(leading_number(&value)).unwrap_or(u32::MAX);
            let versions = versions.min(HISTORY_VERSIONS_MAX);
            Box::new(move |settings| {
                settings.history_versions = versions;
                settings.history_chosen = true;
            })
        }
        b"mode" => change_mode(session, &namespace, &value)?,
        _ => return Err(RespValue::error("Invalid property")),
    };
    blocking(session, move |_| namespace.change_settings(change)).await?;
    Ok(RespValue::ok())
}

fn change_mode(
    session: &ClientSession,
    namespace: &Namespace,
    value: &str,
) -> Result<SettingsChange, RespValue> {
    if session.server.config.mode != RunningMode::Mixed {
        return Err(RespValue::error(
            "This server instance is configured to use a single runtime mode",
        ));
    }
    if !namespace.is_unused() {
        return Err(engine_error(&EngineError::InUseMode));
    }
    let mode = match value {
        "user" => Mode::User,
        "seq" => Mode::Sequential,
        _ => {
            return Err(RespValue::error(
                "Invalid property value (expected: user, seq)",
            ));
        }
    };
    Ok(Box::new(move |settings| settings.mode = mode))
}

pub(super) async fn flush(session: &ClientSession) -> Result<RespValue, RespValue> {
    let namespace = session.current()?;
    let settings = namespace.settings();
    if settings.public || settings.password.is_none() {
        return Err(RespValue::error("Flushing public namespace denied"));
    }
    session.writable()?;
    // A flush deletes all keys, so it is refused wherever the deletion of a single key would be.
    if settings.locked {
        return Err(engine_error(&EngineError::Locked));
    }
    if settings.worm {
        return Err(RespValue::error(WORM_DELETE));
    }
    let namespace = Arc::clone(namespace);
    blocking(session, move |_| namespace.flush()).await?;
    Ok(RespValue::ok())
}

/// NSJUMP: complete the active datafile and start the next one.
pub(super) async fn jump(session: &ClientSession) -> Result<RespValue, RespValue> {
    session.require_admin()?;
    let namespace = Arc::clone(session.current()?);
    blocking(session, move |_| namespace.jump()).await?;
    Ok(RespValue::ok())
}

/// RELOAD: rebuild the index from the datafiles.
pub(super) async fn reload(
    session: &ClientSession,
    request: &[Bytes],
) -> Result<RespValue, RespValue> {
    session.require_admin()?;
    let namespace = named(session, name_argument(request)?)?;
    blocking(session, move |_| namespace.reload()).await?;
    Ok(RespValue::ok())
}

/// Format with two decimals, as 0-db does.
pub(super) fn megabytes(bytes: u64) -> String {
    let hundredths = (u128::from(bytes) * 100 + (1 << 19)) >> 20;
    format!("{}.{:02}", hundredths / 100, hundredths % 100)
}

fn yes_no(on: bool) -> &'static str {
    if on { "yes" } else { "no" }
}

/// NSINFO, with the fields of 0-db in the same order.
pub(super) fn nsinfo(session: &ClientSession, request: &[Bytes]) -> Result<RespValue, RespValue> {
    let namespace = named(session, name_argument(request)?)?;
    let settings = namespace.settings();
    let usage = namespace.usage().map_err(|error| engine_error(&error))?;
    let mode = match settings.mode {
        Mode::User => "userkey",
        Mode::Sequential => "sequential",
    };
    let password = session.password_of(namespace.name(), settings.password);
    let mut text = String::from("# namespace\n");
    let mut line = |name: &str, value: &dyn std::fmt::Display| {
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{name}: {value}");
    };
    line("name", &namespace.name());
    line("entries", &usage.keys);
    line("public", &yes_no(settings.public));
    line("worm", &yes_no(settings.worm));
    line("locked", &yes_no(settings.locked || settings.frozen));
    line("password", &yes_no(password.is_some()));
    line("data_size_bytes", &usage.used_bytes);
    line("data_size_mb", &megabytes(usage.used_bytes));
    line("data_limits_bytes", &settings.maxsize_bytes);
    // The index has no file of its own.
    line("index_size_bytes", &0);
    line("index_size_kb", &"0.00");
    line(
        "next_internal_id",
        &format!("0x{:08x}", usage.next_id.swap_bytes()),
    );
    line("mode", &mode);
    let damaged = namespace.damaged().len();
    for part in ["index", "data"] {
        let failed = part == "data" && namespace.is_alive().is_err();
        line(&format!("stats_{part}_io_errors"), &u8::from(failed));
        line(&format!("stats_{part}_io_error_last"), &0);
        line(
            &format!("stats_{part}_faults"),
            if part == "data" { &damaged } else { &0 },
        );
    }
    if settings.maxsize_bytes > 0 {
        let room = settings.maxsize_bytes.saturating_sub(usage.used_bytes);
        line("space_available", &room);
    }
    for part in ["index", "data"] {
        let free = usage.disk_free_bytes;
        line(&format!("{part}_disk_freespace_bytes"), &free);
        line(&format!("{part}_disk_freespace_mb"), &megabytes(free));
    }
    if session.admin {
        let dir = namespace.dir().display();
        let (file, offset) = namespace.active_datafile();
        line("data_path", &dir);
        line("data_active", &format!("{file:08x}.zdb"));
        line("index_path", &dir);
        // The index is built from the datafiles.
        line("index_active", &format!("{file:08x}.zdb"));
        line("data_current_id", &file);
        line("data_current_offset", &offset);
    }
    Ok(RespValue::bulk(text))
}

#[cfg(test)]
mod tests {
    use super::{leading_number, megabytes};

    #[test]
    fn numbers_are_read_as_0_db_reads_them() {
        for (text, number) in [
            ("123", 123),
            ("+5", 5),
            (" 7", 7),
            ("abc", 0),
            ("1M", 1),
            ("-3", 0),
            ("99999999999999999999999", u64::MAX),
        ] {
            assert_eq!(leading_number(text), number, "{text}");
        }
    }

    #[test]
    fn megabytes_have_two_digits() {
        assert_eq!(megabytes(0), "0.00");
        assert_eq!(megabytes(1 << 20), "1.00");
        assert_eq!(megabytes((5 << 20) + (1 << 19)), "5.50");
        assert_eq!(megabytes((1 << 20) - 1), "1.00");
    }
}

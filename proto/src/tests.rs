//! Tests over real TLS sockets, with a fake metad behind the server.
#![expect(clippy::unwrap_used, reason = "tests")]

mod addresses;
mod client;
mod hanging_peers;
mod identity;
mod limits;
mod older_version;
mod renewal;
mod roles;
mod scripted_node;
mod server;
mod slow_links;
mod tls;
mod versions;
mod watch;

//! Addresses that users give, and the one that a daemon advertises if they give none.

use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use qsfs_proto::token::JoinToken;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _, UdpSocket};

/// Checks the form of an address to which others connect.
pub(crate) fn parse_endpoint(text: &str) -> Result<String, String> {
    let text = text.trim();
    let parsed = text.parse::<hyper::http::uri::Authority>().ok();
    let is_valid = parsed.is_some_and(|address| {
        address.port_u16().is_some_and(|port| port != 0)
            && !["", "0.0.0.0", "[::]"].contains(&address.host())
    });
    is_valid
        .then(|| text.to_owned())
        .ok_or_else(|| "write HOST:PORT as others reach it, such as 10.0.0.1:7400".to_owned())
}

/// The address of a daemon that listens on all interfaces: the one that leads to the cluster of the token, or else the only one of this
/// machine. `None` if the daemon has a specific address, or if the choice is the user's.
pub(crate) fn advertised(listen: SocketAddr, token: Option<&str>) -> Option<String> {
    if !listen.ip().is_unspecified() || listen.port() == 0 {
        return None;
    }
    let ip = token
        .and_then(|token| towards_cluster(listen.ip(), token))
        .or_else(only_address)?;
    let address = SocketAddr::new(ip.to_canonical(), listen.port());
    tracing::info!(%address, "others reach this node at this address; --advertise gives another one");
    Some(address.to_string())
}

fn towards_cluster(any: IpAddr, token: &str) -> Option<IpAddr> {
    let token: JoinToken = token.trim().parse().ok()?;
    let mut nodes = token
        .endpoints()
        .iter()
        .filter_map(|node| node.to_socket_addrs().ok())
        .flatten();
    nodes.find_map(|node| {
        // Connecting a UDP socket chooses a route and sends nothing.
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect(node).ok()?;
        Some(socket.local_addr().ok()?.ip())
    })
}

fn only_address() -> Option<IpAddr> {
    let running = getifaddrs()
        .ok()?
        .filter(|interface| interface.flags.contains(InterfaceFlags::IFF_RUNNING));
    let mut addresses = running
        .filter_map(|interface| Some(interface.address?.as_sockaddr_in()?.ip()))
        .filter(|ip| !ip.is_loopback() && !ip.is_link_local());
    let first = addresses.next()?;
    addresses.next().is_none().then_some(first.into())
}

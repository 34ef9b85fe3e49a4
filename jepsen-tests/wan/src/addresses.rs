//! Gives each host a range of addresses, and finds the host to which a packet goes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The addresses of a network. The host with index N owns the range with the number N + 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum AddressPlan {
    /// `10.77.N.0/24`.
    Ipv4,
    /// `fd77:N::/32`. The hosts have no IPv4 address but that of their loopback device.
    Ipv6,
    /// `127.77.N.0/24`. Outside the network, any user can listen at these addresses and forward connections.
    Loopback,
}

impl AddressPlan {
    /// An address of a host. A new host has the one whose `last_part` is 1.
    ///
    /// # Panics
    /// If the index of the host is above 254.
    pub fn address(self, host: usize, last_part: u8) -> IpAddr {
        let number = u8::try_from(host + 1).expect("a network has at most 255 hosts");
        match self {
            Self::Ipv4 => Ipv4Addr::new(10, 77, number, last_part).into(),
            Self::Loopback => Ipv4Addr::new(127, 77, number, last_part).into(),
            Self::Ipv6 => {
                Ipv6Addr::new(0xfd77, number.into(), 0, 0, 0, 0, 0, last_part.into()).into()
            }
        }
    }

    /// The range that contains all hosts.
    pub(crate) fn prefix(self) -> &'static str {
        match self {
            Self::Ipv4 => "10.77.0.0/16",
            Self::Ipv6 => "fd77::/16",
            Self::Loopback => "127.77.0.0/16",
        }
    }
}

/// The index of the host that owns the destination of an IP packet.
pub(crate) fn destination(packet: &[u8]) -> Option<usize> {
    let number = match packet.first()? >> 4 {
        4 => match packet.get(16..19)? {
            [10 | 127, 77, number] => number,
            _ => return None,
        },
        6 => match packet.get(24..28)? {
            [0xfd, 0x77, 0, number] => number,
            _ => return None,
        },
        _ => return None,
    };
    usize::from(*number).checked_sub(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packet_to(address: IpAddr) -> Vec<u8> {
        match address {
            IpAddr::V4(address) => [&[0x45; 16][..], &address.octets()].concat(),
            IpAddr::V6(address) => [&[0x60; 24][..], &address.octets()].concat(),
        }
    }

    #[test]
    fn a_packet_goes_to_the_owner_of_its_destination() {
        for plan in [AddressPlan::Ipv4, AddressPlan::Ipv6, AddressPlan::Loopback] {
            let packet = packet_to(plan.address(3, 9));
            assert_eq!(destination(&packet), Some(3));
            assert_eq!(destination(&packet[..17]), None);
        }
        for other in ["10.78.1.1", "10.77.0.1", "ff02::2"] {
            let packet = packet_to(other.parse().expect("an address"));
            assert_eq!(destination(&packet), None);
        }
    }
}

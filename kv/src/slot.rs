//! Redis Cluster hash slots.
//!
//! All slots belong to one replicated map, so they do not affect placement. They appear in `-MOVED
//! <slot> host:port`, which clients use to update their slot tables.

use std::net::SocketAddr;

use crate::resp::Reply;

/// The number of slots.
pub const SLOT_COUNT: u16 = 16384;

/// Returns a key's slot: its CRC16 modulo [`SLOT_COUNT`]. If there is a non-empty hash tag between
/// the first `{` and the next `}`, only the tag is hashed.
#[must_use]
pub fn slot(key: &[u8]) -> u16 {
    crc16(tag(key).unwrap_or(key)) % SLOT_COUNT
}

/// Creates a MOVED redirect.
#[must_use]
pub fn moved(slot: u16, to: SocketAddr) -> Reply {
    Reply::error(format!("MOVED {slot} {}", host_port(to)))
}

/// Parses the target of a MOVED error.
#[must_use]
pub fn moved_to(text: &[u8]) -> Option<SocketAddr> {
    let to = std::str::from_utf8(text).ok()?.strip_prefix("MOVED ")?.split(' ').nth(1)?;
    let (ip, port) = to.rsplit_once(':')?;
    Some(SocketAddr::new(ip.parse().ok()?, port.parse().ok()?))
}

/// Formats an address as Redis does, without brackets for IPv6. Clients split it at the last colon.
pub(crate) fn host_port(address: SocketAddr) -> String {
    format!("{}:{}", address.ip(), address.port())
}

fn tag(key: &[u8]) -> Option<&[u8]> {
    let open = key.iter().position(|byte| *byte == b'{')?;
    let rest = key.get(open + 1..)?;
    let close = rest.iter().position(|byte| *byte == b'}')?;
    rest.get(..close).filter(|tag| !tag.is_empty())
}

/// CRC-16/XMODEM: polynomial 0x1021, no reflection, initial value 0 and no final XOR.
fn crc16(bytes: &[u8]) -> u16 {
    bytes.iter().fold(0, |crc, byte| {
        (0..8).fold(crc ^ (u16::from(*byte) << 8), |crc, _| {
            if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ 0x1021 }
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_is_the_one_of_the_cluster_specification() {
        assert_eq!(crc16(b"123456789"), 0x31c3);
        assert_eq!(slot(b"123456789"), 0x31c3);
        assert_eq!(slot(b"foo"), 12182);
        assert_eq!(slot(b""), 0);
    }

    #[test]
    fn a_tag_in_braces_alone_decides_the_slot() {
        assert_eq!(slot(b"{user1000}.following"), slot(b"{user1000}.followers"));
        assert_eq!(slot(b"{user1000}.following"), slot(b"user1000"));
        assert_eq!(slot(b"foo{{bar}}zap"), slot(b"{bar"));
        assert_eq!(slot(b"foo{bar}{zap}"), slot(b"bar"));
    }

    #[test]
    fn an_empty_or_unclosed_tag_is_ignored() {
        assert_eq!(slot(b"foo{}{bar}"), crc16(b"foo{}{bar}") % SLOT_COUNT);
        assert_eq!(slot(b"foo{bar"), crc16(b"foo{bar") % SLOT_COUNT);
    }

    #[test]
    fn a_redirection_names_slot_and_address() {
        let to = "127.0.0.1:6380".parse().unwrap();
        assert_eq!(moved(12182, to), Reply::error("MOVED 12182 127.0.0.1:6380"));
    }

    #[test]
    fn a_redirection_to_ipv6_has_no_brackets() {
        let to = "[::1]:6380".parse().unwrap();
        assert_eq!(moved(7, to), Reply::error("MOVED 7 ::1:6380"));
        assert_eq!(moved_to(b"MOVED 7 ::1:6380"), Some(to));
        assert_eq!(moved_to(b"MOVED 7 127.0.0.1:80"), Some("127.0.0.1:80".parse().unwrap()));
        for text in ["MOVED 7", "MOVED 7 here:1", "MOVED 7 ::1:", "ASK 7 127.0.0.1:80", "\u{e9}"] {
            assert_eq!(moved_to(text.as_bytes()), None, "{text}");
        }
    }
}

//! Reads the validity period and the names of an X.509 certificate (RFC 5280, section 4.1), which
//! rustls does not expose.

use super::{DAY, HOUR, MINUTE};

const INTEGER: u8 = 0x02;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;
const SEQUENCE: u8 = 0x30;
const VERSION: u8 = 0xa0;
/// Set in the first byte of a length if the other bits count the bytes that hold the length.
const LONG_FORM: u8 = 0x80;

/// The first and the last second at which a certificate is valid, as Unix times, and the encoded
/// names that link it into a chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Validity {
    pub(super) not_before: i64,
    pub(super) not_after: i64,
    issuer: Vec<u8>,
    subject: Vec<u8>,
}

impl Validity {
    /// Returns `None` if the DER encoding is malformed.
    pub(super) fn of(mut der: &[u8]) -> Option<Self> {
        let mut certificate = take(&mut der, SEQUENCE)?;
        let mut fields = take(&mut certificate, SEQUENCE)?;
        let _optional = take(&mut fields, VERSION);
        let _serial_number = take(&mut fields, INTEGER)?;
        let _algorithm = take(&mut fields, SEQUENCE)?;
        let issuer = take(&mut fields, SEQUENCE)?.to_vec();
        let mut times = take(&mut fields, SEQUENCE)?;
        let not_before = take_time(&mut times)?;
        let not_after = take_time(&mut times)?;
        let subject = take(&mut fields, SEQUENCE)?.to_vec();
        Some(Self { not_before, not_after, issuer, subject })
    }
}

/// Returns the first certificate of a file and its issuers. A bundle can also hold unrelated
/// certificates, or several versions of one CA's, of which a verifier needs only the best.
pub(super) fn chain(mut certificates: Vec<Validity>, now: i64) -> Vec<Validity> {
    let mut chain = Vec::new();
    let mut next = certificates.first().cloned();
    while let Some(current) = next {
        // This also ends the chain at a self-signed certificate, and in a cycle.
        certificates.retain(|other| other.subject != current.subject);
        let issuers = certificates.iter().filter(|other| other.subject == current.issuer);
        next = issuers.max_by_key(|issuer| (issuer.not_before <= now, issuer.not_after)).cloned();
        chain.push(current);
    }
    chain
}

/// Consumes the next element and returns its contents, if it has this tag.
fn take<'a>(from: &mut &'a [u8], tag: u8) -> Option<&'a [u8]> {
    let (&first, rest) = from.strip_prefix(&[tag])?.split_first()?;
    let (len, rest) = if first < LONG_FORM {
        (usize::from(first), rest)
    } else {
        let (bytes, rest) = rest.split_at_checked(usize::from(first - LONG_FORM))?;
        let append = |len: usize, byte: &u8| Some(len.checked_mul(256)? + usize::from(*byte));
        (bytes.iter().try_fold(0, append)?, rest)
    };
    let (contents, rest) = rest.split_at_checked(len)?;
    *from = rest;
    Some(contents)
}

/// Consumes `YYMMDDhhmmssZ` or `YYYYMMDDhhmmssZ`.
fn take_time(from: &mut &[u8]) -> Option<i64> {
    let (year, rest) = match take(from, UTC_TIME) {
        Some(text) => {
            let (year, rest) = text.split_at_checked(2)?;
            let year = number(year)?;
            (year + if year < 50 { 2000 } else { 1900 }, rest)
        }
        None => {
            let (year, rest) = take(from, GENERALIZED_TIME)?.split_at_checked(4)?;
            (number(year)?, rest)
        }
    };
    let pairs: Option<Vec<i64>> = rest.strip_suffix(b"Z")?.chunks(2).map(number).collect();
    let [month, day, hour, minute, second] = pairs?[..] else { return None };
    let days = day_number(year, month, day)? - day_number(1970, 1, 1)?;
    Some(days * DAY + hour * HOUR + minute * MINUTE + second)
}

fn number(digits: &[u8]) -> Option<i64> {
    digits
        .iter()
        .try_fold(0, |sum, digit| Some(sum * 10 + i64::from(char::from(*digit).to_digit(10)?)))
}

/// Numbers the days of the Gregorian calendar consecutively.
fn day_number(year: i64, month: i64, day: i64) -> Option<i64> {
    const DAYS_BEFORE_MONTH: [i64; 12] = [0, 31, 59, 90, 120, 151, 181, 212, 243, 273, 304, 334];
    let before_month = DAYS_BEFORE_MONTH.get(usize::try_from(month - 1).ok()?)?;
    // The latest year whose February has passed.
    let passed = if month > 2 { year } else { year - 1 };
    let leap_days = passed / 4 - passed / 100 + passed / 400;
    Some(year * 365 + leap_days + before_month + day)
}

//! The serving end of a `repair` connection, and what both ends share.

use std::{
    io::{self, Write as _},
    sync::Arc,
};

use super::{Wire, frame};
use crate::{
    message::NodeId,
    repair::{REQUEST_BYTES_MAX, RepairData, RepairRequest, RepairResponse},
};

/// The callback that receives repair responses.
pub(crate) type ResponseHandler = Arc<dyn Fn(NodeId, RepairResponse) + Send + Sync>;

/// The callback that serves repair requests. It may block on disk reads.
pub(crate) type RequestHandler = Box<dyn Fn(NodeId, RepairRequest) -> RepairResponse + Send + Sync>;

pub(super) fn write(wire: &mut Box<dyn Wire>, number: u64, bytes: &[u8]) -> io::Result<()> {
    let mut buffer = Vec::with_capacity(frame::HEADER_LEN + bytes.len());
    frame::append(&mut buffer, number, |to| {
        to.extend_from_slice(bytes);
        Ok::<_, io::Error>(())
    })?;
    wire.write_all(&buffer)?;
    wire.flush()
}

/// Serves requests until the connection closes or the handler returns `None`.
pub(super) fn serve(
    mut wire: Box<dyn Wire>,
    bytes_max: u32,
    mut handler: impl FnMut(RepairRequest) -> Option<RepairResponse>,
) -> io::Result<()> {
    let mut body = Vec::new();
    while let Some(number) = frame::read(&mut wire, &mut body, REQUEST_BYTES_MAX)? {
        let request = RepairRequest::decode(&body);
        let request =
            request.ok_or_else(|| frame::invalid_data("invalid repair request".to_owned()))?;
        let Some(response) = handler(request) else { return Ok(()) };
        let nothing = RepairResponse { commit: response.commit, data: RepairData::Nothing };
        let bytes = response.encode(u64::from(bytes_max)).or_else(|| {
            tracing::warn!("repair response exceeds the message size limit; sending an empty one");
            nothing.encode(u64::from(bytes_max))
        });
        write(&mut wire, number, &bytes.unwrap_or_default())?;
    }
    Ok(())
}

//! Keeps the port of a stopped node from being given to another test, whose nodes have the same ids.

use std::{
    cell::RefCell,
    net::{TcpListener, TcpStream},
};

thread_local! {
    static RESERVED: RefCell<Vec<TcpStream>> = const { RefCell::new(Vec::new()) };
}

/// Listens on a port that stays reserved until the test's thread ends.
pub(crate) fn listener() -> TcpListener {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    RESERVED.with_borrow_mut(|reserved| reserved.extend(reserve_port(&listener)));
    listener
}

/// Binds a second socket to the port of `listener`. It does not listen, so a node can bind the port
/// again, but the system does not choose the port for another socket.
#[cfg(target_os = "linux")]
pub(crate) fn reserve_port(listener: &TcpListener) -> Option<TcpStream> {
    use socket2::{Domain, SockRef, Socket, Type};

    SockRef::from(listener).set_reuse_port(true).unwrap();
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.set_reuse_address(true).unwrap();
    socket.set_reuse_port(true).unwrap();
    socket.bind(&listener.local_addr().unwrap().into()).unwrap();
    Some(socket.into())
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn reserve_port(_: &TcpListener) -> Option<TcpStream> {
    None
}

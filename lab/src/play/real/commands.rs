//! Implements [`World`] for a cluster of real processes: the commands and the node state.

use std::{
    fs, io,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use hardlog_kv::{members::Member, resp::Reply};
use hardlog_raft::trace::{EventKind, Role};
use rustix::process::Signal;

use super::{RealCluster, disk, needs_simulator, query, traces};
use crate::play::world::{Action, View, World};

impl World for RealCluster {
    fn size(&self) -> usize {
        self.cluster.members().len()
    }

    fn micros(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    fn views(&mut self, entries: bool) -> Vec<View> {
        self.reap_exited();
        let leader = self.find_leader(false).and_then(|leader| self.address(leader).ok());
        let members = leader.and_then(query::members);
        let mut views = Vec::new();
        for id in self.ids() {
            let mut view = self.view(id, members.as_deref());
            let dir = self.cluster.node_dir(id);
            view.files = disk::files(&dir);
            if entries {
                view.entries = disk::entries(&dir);
            }
            views.push(view);
        }
        views
    }

    fn leader(&mut self) -> Option<usize> {
        self.find_leader(false).and_then(|id| usize::try_from(id - 1).ok())
    }

    fn run_for(&mut self, micros: u64) -> Result<(), String> {
        thread::sleep(Duration::from_micros(micros));
        Ok(())
    }

    fn set_timeout(&mut self, micros: u64) {
        self.timeout = Duration::from_micros(micros.max(1));
    }

    fn set(&mut self, key: &str, value: &str, node: Option<usize>) -> Result<String, String> {
        match self.call(&["SET", key, value], node)? {
            Reply::Simple(_) => Ok(format!("{key} = {value}\n")),
            other => Err(query::describe(&other)),
        }
    }

    fn get(&mut self, key: &str, node: Option<usize>) -> Result<Option<String>, String> {
        match self.call(&["GET", key], node)? {
            Reply::Null => Ok(None),
            Reply::Bulk(value) => Ok(Some(String::from_utf8_lossy(&value).into_owned())),
            other => Err(query::describe(&other)),
        }
    }

    fn apply(&mut self, action: Action, node: usize) -> Result<String, String> {
        let id = node as u64 + 1;
        match action {
            Action::Power => {
                let why = "killing a process does not discard the page cache";
                return Err(
                    needs_simulator("power", why) + ", or use `tear` to damage the last write"
                );
            }
            Action::Fill => {
                return Err(needs_simulator("fill", "real nodes share this machine's disk"));
            }
            Action::Crash if !self.is_running(id) => {
                return Err(format!("node {id} is already down"));
            }
            Action::Crash => self.kill(id)?,
            Action::Restart if self.is_running(id) => {
                return Err(format!("node {id} is already running"));
            }
            Action::Restart => return self.restart(id),
            Action::Hang => {
                self.suspend(id)?;
                return Ok(format!("node {id} is suspended; `resume {id}` continues it\n"));
            }
            Action::Mend if !self.suspended.contains(&id) => {
                return Ok(format!("node {id} is not suspended\n"));
            }
            Action::Mend => self.resume(id)?,
            Action::Disconnect | Action::Reconnect => {
                let disconnects = action == Action::Disconnect;
                let changed = if disconnects {
                    self.disconnected.insert(id)
                } else {
                    self.disconnected.remove(&id)
                };
                self.update_proxy();
                if changed {
                    self.record_fault(if disconnects { "disconnect" } else { "connect" }, id, None);
                }
            }
            Action::Tear => return self.tear(id),
            Action::Elect | Action::Transfer => return self.transfer(id),
            Action::Remove => {
                self.admin_call(&["RAFT", "REMOVE", &id.to_string()])?;
                return Ok(format!("node {id} was removed\n"));
            }
        }
        Ok(String::new())
    }

    fn rot(&mut self, node: usize, index: u64) -> Result<String, String> {
        let id = node as u64 + 1;
        let dir = self.cluster.node_dir(id);
        // Locate the entry first, so that an invalid index does not kill the node.
        disk::payload(&dir, index)?;
        self.kill(id)?;
        let (file, offset) = disk::rot(&dir, index)?;
        self.record_fault("rot", id, Some(format!("entry {index}")));
        let file = file.file_name().unwrap_or_default().display().to_string();
        let verdict = disk::verdict(&dir);
        Ok(format!(
            "node {id} was killed, and entry {index} was corrupted at offset {offset} of {file}\n\
             log verification: {verdict}\n"
        ))
    }

    fn add(&mut self) -> Result<String, String> {
        self.request_target()?;
        let started = self.start_joining_node().map_err(|error| error.to_string());
        self.register_processes();
        let id = self.cluster.members().len() as u64;
        let joined = started.and_then(|member| {
            self.update_proxy();
            let place = format!("{}@{}", member.client(), member.raft_port);
            self.admin_call(&["RAFT", "ADD", &id.to_string(), &place])
        });
        if let Err(why) = joined {
            // The node never joined. Discard it so that its ID can be reused.
            self.cluster.discard_node(id).map_err(|error| format!("{why}; {error}"))?;
            self.register_processes();
            return Err(why);
        }
        self.cluster.save_node(id).map_err(|error| error.to_string())?;
        // The node joins as a learner and is promoted to voter once it has caught up.
        let votes = |this: &mut Self| {
            let leader = this.find_leader(true).and_then(|leader| this.address(leader).ok())?;
            let members = query::members(leader)?;
            members.iter().any(|member| member.id == id && member.votes).then_some(())
        };
        let timeout = self.timeout;
        let how = self.until(timeout, votes).map_or("is not a voter yet", |()| "is a voter");
        Ok(format!("node {id} {how}\n"))
    }

    fn partition(&mut self, groups: &[Vec<usize>]) -> Result<(), String> {
        let ids = self.ids();
        let group = |id: u64| {
            groups.iter().position(|group| group.iter().any(|node| *node as u64 + 1 == id))
        };
        self.cuts.clear();
        for from in &ids {
            for to in ids.iter().filter(|to| *to != from) {
                if group(*from).is_none() || group(*from) != group(*to) {
                    self.cuts.insert((*from, *to));
                }
            }
        }
        self.update_proxy();
        let group_names: Vec<String> = groups
            .iter()
            .map(|group| {
                let names: Vec<String> = group.iter().map(|node| (node + 1).to_string()).collect();
                names.join(",")
            })
            .collect();
        let detail = Some(group_names.join(" | ").into());
        let nodes = ids.clone();
        self.tracer.note(0, || EventKind::Fault { what: "partition".into(), nodes, detail });
        Ok(())
    }

    fn heal(&mut self) -> Result<(), String> {
        self.cuts.clear();
        self.update_proxy();
        let nodes = self.ids();
        self.tracer.note(0, || EventKind::Fault { what: "heal".into(), nodes, detail: None });
        Ok(())
    }

    fn note(&self, comment: &str) {
        self.tracer.note(0, || EventKind::mark("note", comment.to_owned()));
    }

    fn trace(&self) -> Result<Vec<u8>, String> {
        traces::merged(&self.traces, self.recording.bytes(), self.ids())
    }

    fn new_events(&mut self) -> Vec<u8> {
        let own = self.recording.bytes_from(self.events_offset);
        self.events_offset += own.len();
        let mut lines = self.tail.lines(&self.traces, self.origin);
        lines.extend(own);
        traces::in_order(&lines)
    }

    fn end(mut self: Box<Self>) -> Result<(), String> {
        for id in std::mem::take(&mut self.suspended) {
            self.signal(id, Signal::CONT)?;
        }
        // A temporary directory is never reused, so its nodes are simply killed on drop.
        if !self.data_dir.temporary {
            self.cluster.stop_all().map_err(|error| error.to_string())?;
            self.register_processes();
        }
        Ok(())
    }
}

impl RealCluster {
    /// Starts an additional node that has not joined the cluster yet.
    fn start_joining_node(&mut self) -> io::Result<Member> {
        let id = self.cluster.reserve_node()?;
        let member = self.cluster.members().get(id).ok_or(io::ErrorKind::NotFound)?;
        let port = self.cluster.move_raft_listener(id)?;
        self.proxy.add_front(id, port, member.raft_port)?;
        self.cluster.start(id)?;
        Ok(member)
    }

    /// Records the nodes that have exited unexpectedly.
    fn reap_exited(&mut self) {
        for (id, status) in self.cluster.take_ended().unwrap_or_default() {
            let message = last_line(&self.cluster.node_output(id)).unwrap_or_default();
            self.exit_messages.insert(id, format!("exited unexpectedly ({status}): {message}"));
            self.suspended.remove(&id);
            self.record_fault("crash", id, Some("it ended by itself".to_owned()));
            self.register_processes();
        }
    }

    fn view(&mut self, id: u64, members: Option<&[query::Member]>) -> View {
        let recovery = traces::verdict(&self.traces, id);
        let verdict = recovery.unwrap_or_else(|| ("unknown".to_owned(), None));
        if !self.is_running(id) {
            let start_errors = self.start_errors.get(&id).cloned();
            let verdict =
                start_errors.map_or(verdict, |message| ("refused".to_owned(), Some(message)));
            let faults = self.exit_messages.get(&id).cloned().into_iter().collect();
            return View { faults, ..View::down(verdict) };
        }
        let status =
            self.address(id).ok().filter(|_| !self.suspended.contains(&id)).and_then(query::info);
        let mut view = match status {
            Some(status) => View {
                role: status.role,
                term: status.term,
                index_range: status.index_range,
                commit: status.commit,
                applied: status.applied,
                snapshot: status.snapshot,
                ..View::down(verdict)
            },
            None => {
                let last = self.last_views.get(&id).cloned();
                let mut view = last.unwrap_or_else(|| View::down(verdict));
                let suspended = self.suspended.contains(&id);
                let how = if suspended { "suspended" } else { "not responding" };
                view.faults.push(how.to_owned());
                return view;
            }
        };
        match members.map(|members| members.iter().find(|member| member.id == id)) {
            Some(Some(member)) if !member.votes => view.role = Role::Learner,
            Some(None) => view.faults.push("not a member".to_owned()),
            _ => {}
        }
        if self.disconnected.contains(&id) {
            view.faults.push("disconnected".to_owned());
        }
        self.last_views.insert(id, view.clone());
        view
    }

    fn restart(&mut self, id: u64) -> Result<String, String> {
        self.start_errors.remove(&id);
        self.exit_messages.remove(&id);
        self.tracer.note(0, || EventKind::fault("restart", [id]));
        let started = self.cluster.start(id);
        self.register_processes();
        match started {
            Ok(()) => Ok(String::new()),
            // A node that runs but does not listen is an error. A node that exited has refused to
            // start, which is a legitimate result of recovery and is shown in the node table.
            Err(error) if self.is_running(id) => Err(error.to_string()),
            Err(error) => {
                let message = last_line(&self.cluster.node_output(id));
                let message = message.unwrap_or_else(|| error.to_string());
                self.start_errors.insert(id, message);
                Ok(format!("node {id} failed to start\n"))
            }
        }
    }

    fn suspend(&mut self, id: u64) -> Result<(), String> {
        self.signal(id, Signal::STOP)?;
        self.suspended.insert(id);
        self.record_fault("hang", id, Some("its process was stopped".to_owned()));
        Ok(())
    }

    fn resume(&mut self, id: u64) -> Result<(), String> {
        self.signal(id, Signal::CONT)?;
        self.suspended.remove(&id);
        self.record_fault("mend", id, None);
        Ok(())
    }

    fn tear(&mut self, id: u64) -> Result<String, String> {
        self.kill(id)?;
        let torn = disk::tear(&self.cluster.node_dir(id))?;
        self.record_fault("tear", id, Some("its last write".to_owned()));
        Ok(format!(
            "node {id} was killed, and the last {} bytes of its last write were zeroed in {}\n\
             log verification: {}\n",
            torn.bytes,
            torn.file.file_name().unwrap_or_default().display(),
            torn.verdict
        ))
    }

    fn transfer(&mut self, id: u64) -> Result<String, String> {
        if self.request_target()? != id {
            self.admin_call(&["RAFT", "TRANSFER", &id.to_string()])?;
            let end = Instant::now() + self.timeout;
            while self.find_leader(true) != Some(id) {
                if Instant::now() >= end {
                    return Err(format!("node {id} did not become leader in time"));
                }
                thread::sleep(super::POLL_INTERVAL);
            }
        }
        Ok(format!("node {id} is the leader\n"))
    }
}

/// Returns the last non-empty line of a node's output.
fn last_line(output: &Path) -> Option<String> {
    let text = fs::read(output).ok()?;
    let text = String::from_utf8_lossy(&text).into_owned();
    let last = text.lines().rev().find(|line| !line.trim().is_empty())?;
    Some(last.strip_prefix("hardlog-kv: ").unwrap_or(last).to_owned())
}

//! Forwards events to `tracing` subscribers, with the same names and fields as in a trace file.
//!
//! `tracing` needs field names at compile time, so each kind of event has its own match arm, and a
//! new kind does not compile without one. As in the file, fields without a value are omitted.

use super::{Event, EventKind, Sent};

/// Emits a `tracing` event with the common fields and the given ones.
macro_rules! emit_event {
    ($event:expr, $kind:literal $(, $name:ident = $value:expr)* $(,)?) => {
        tracing::debug!(
            target: "hardlog::trace",
            t = $event.at, n = $event.node, q = $event.number, e = $kind
            $(, $name = $value)*
        )
    };
}

#[expect(clippy::too_many_lines, reason = "a table: one line for each kind of event")]
pub(super) fn emit(event: &Event) {
    match &event.what {
        EventKind::Role { term, role, leader, why } => {
            emit_event!(
                event,
                "role",
                term = term,
                role = role.name(),
                leader = leader,
                why = why.as_deref()
            );
        }
        EventKind::AskVote { term, pre, last_index, last_term } => {
            emit_event!(
                event,
                "ask-vote",
                term = term,
                pre = pre,
                last_index = last_index,
                last_term = last_term
            );
        }
        EventKind::Vote { term, candidate, granted, pre, why } => {
            emit_event!(
                event,
                "vote",
                term = term,
                r#for = candidate,
                granted = granted,
                pre = pre,
                why = why.as_deref()
            );
        }
        EventKind::Send(sent) => emit_sent(event, sent),
        EventKind::Recv { m, from, kind } => {
            emit_event!(event, "recv", m = m, from = from, kind = &**kind);
        }
        EventKind::Lost { m, to, why } => emit_event!(event, "lost", m = m, to = to, why = &**why),
        EventKind::Commit { index, term } => {
            emit_event!(event, "commit", index = index, term = term)
        }
        EventKind::Apply { first, last } => emit_event!(event, "apply", first = first, last = last),
        EventKind::Snapshot { what, index, term } => {
            emit_event!(event, "snapshot", what = &**what, index = index, term = term);
        }
        EventKind::Members { index, voters, outgoing, learners } => {
            emit_event!(
                event,
                "members",
                index = index,
                voters = tracing::field::debug(voters),
                outgoing = list(outgoing),
                learners = list(learners)
            );
        }
        EventKind::Write { first, last, term, vote, batch } => {
            emit_event!(
                event,
                "write",
                first = first,
                last = last,
                term = term,
                vote = vote,
                batch = batch
            );
        }
        EventKind::Sync { us } => emit_event!(event, "sync", us = us),
        EventKind::Rotate { segment } => emit_event!(event, "rotate", segment = segment),
        EventKind::TrimTail { after } => emit_event!(event, "trim-tail", after = after),
        EventKind::TrimPrefix { first } => emit_event!(event, "trim-prefix", first = first),
        EventKind::Recover { verdict, first, last, detail } => {
            emit_event!(
                event,
                "recover",
                verdict = &**verdict,
                first = first,
                last = last,
                detail = detail.as_deref()
            );
        }
        EventKind::Fault { what, nodes, detail } => {
            emit_event!(
                event,
                "fault",
                what = &**what,
                nodes = list(nodes),
                detail = detail.as_deref()
            );
        }
        EventKind::Call { client, serial, op } => {
            emit_event!(event, "call", client = client, serial = serial, op = &**op);
        }
        EventKind::Return { client, serial, ok, result } => {
            emit_event!(
                event,
                "return",
                client = client,
                serial = serial,
                ok = ok,
                result = result.as_deref()
            );
        }
        EventKind::Violation { rule, text } => {
            emit_event!(event, "violation", rule = &**rule, text = &**text);
        }
        EventKind::Mark { what, text } => {
            emit_event!(event, "mark", what = &**what, text = &**text)
        }
        EventKind::Unknown => {}
    }
}

fn emit_sent(event: &Event, sent: &Sent) {
    emit_event!(
        event,
        "send",
        m = sent.m,
        to = sent.to,
        kind = &*sent.kind,
        term = sent.term,
        prev = sent.prev,
        first = sent.first,
        last = sent.last,
        commit = sent.commit,
        reject = sent.reject,
        conflict_term = sent.conflict_term,
        conflict_index = sent.conflict_index,
        offset = sent.offset,
        bytes = sent.bytes
    );
}

fn list<T: std::fmt::Debug>(values: &[T]) -> Option<tracing::field::DebugValue<&[T]>> {
    (!values.is_empty()).then(|| tracing::field::debug(values))
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use serde_json::{Map, Value};
    use tracing::field::{Field, Visit};
    use tracing_subscriber::{Layer, Registry, layer::Context};

    use crate::trace::{Reader, Tracer};

    /// A subscriber that records the fields of each event.
    #[derive(Clone, Default)]
    struct Recorder(Arc<Mutex<Vec<Map<String, Value>>>>);

    struct Fields(Map<String, Value>);

    impl Visit for Fields {
        fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
            let text = format!("{value:?}");
            let value = serde_json::from_str(&text).unwrap_or(Value::String(text));
            self.0.insert(field.name().to_owned(), value);
        }
        fn record_str(&mut self, field: &Field, value: &str) {
            self.0.insert(field.name().to_owned(), value.into());
        }
    }

    impl Layer<Registry> for Recorder {
        fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, Registry>) {
            if event.metadata().target() != "hardlog::trace" {
                return;
            }
            let mut fields = Fields(Map::new());
            event.record(&mut fields);
            self.0.lock().unwrap().push(fields.0);
        }
    }

    #[test]
    fn tracing_subscribers_receive_the_same_fields_as_a_trace_file() {
        let mut lines: Vec<_> = crate::trace::tests::example_lines().collect();
        lines.remove(1); // The second header.
        let text = lines.iter().map(|line| format!("{line}\n")).collect::<String>();
        let recorder = Recorder::default();
        tracing::subscriber::with_default(
            recorder.clone().with_subscriber(Registry::default()),
            || {
                let tracer = Tracer::to_tracing();
                for event in Reader::new(text.as_bytes()).unwrap() {
                    let event = event.unwrap();
                    tracer.note(event.node, || event.what);
                }
            },
        );
        let seen = recorder.0.lock().unwrap();
        assert_eq!(seen.len(), lines.len() - 1);
        for (seen, line) in seen.iter().zip(&lines[1..]) {
            let mut expected: Map<String, Value> = serde_json::from_str(line).unwrap();
            let mut seen = seen.clone();
            // The tracer assigns its own timestamps.
            assert!(seen.remove("t").is_some());
            expected.remove("t");
            assert_eq!(seen, expected);
        }
    }
}

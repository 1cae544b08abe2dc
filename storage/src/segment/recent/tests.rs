use super::*;
use crate::rng::Rng;

#[test]
fn the_ring_agrees_with_a_file_and_keeps_what_is_needed() {
    for seed in 0..20 {
        let mut rng = Rng::new(seed);
        let mut file = vec![0; 100];
        let mut ring = Ring::at(100);
        for byte in (1..=u8::MAX).cycle().take(600) {
            let offset = file.len() + [0, 0, 0, 40][rng.below(4)];
            let len = 1 + rng.below([10, 300, 5000][usize::from(byte % 3)]);
            file.resize(offset, 0);
            file.extend((0..=byte).cycle().take(len));
            let start = ring.start;
            ring.push(offset as u64, &file[offset..]);
            let kept_from = (file.len() as u64).saturating_sub(ring.kept_len);
            assert!(ring.start <= ring.needed_from.min(kept_from).max(start), "seed {seed}");
            assert_eq!(ring.end(), file.len() as u64);

            let from = file.len() - rng.below(ring.bytes.len() + 1);
            let mut found = vec![9; rng.below(file.len() - from + 1)];
            ring.copy(from as u64, &mut found);
            assert_eq!(found, file[from..from + found.len()], "seed {seed}");
            if rng.below(5) == 0 {
                (ring.needed_from, ring.kept_len) = (from as u64, seed * 500);
            }
        }
    }
}

#[test]
fn a_steady_log_reuses_the_memory_of_its_ring() {
    let mut ring = Ring { kept_len: 10_000, ..Ring::at(0) };
    for offset in (0..1_000_000).step_by(100) {
        ring.needed_from = offset;
        ring.push(offset, &[7; 100]);
    }
    assert!((10_000..13_000).contains(&ring.bytes.capacity()), "{}", ring.bytes.capacity());
}

#[test]
fn a_queue_keeps_the_room_that_two_recent_syncs_have_needed() {
    for (needs, is_kept) in [
        (&[1000][..], false),
        (&[1000, 1000], true),
        (&[1000, 1000, 1], true),
        (&[1000, 1, 1000], true),
        (&[&[1000][..], &[1; 30], &[1000], &[1; 30]].concat(), true),
        (&[&[1000, 1000][..], &[1; 100]].concat(), false),
    ] {
        let (mut queue, mut demand) = (VecDeque::<u8>::new(), Demand::default());
        for &needed in needs {
            queue.reserve_exact(needed);
            demand.shrink(&mut queue, Some(needed), 10);
        }
        assert_eq!(queue.capacity() >= 1000, is_kept, "{needs:?}");
        assert!(queue.capacity() >= 10, "{needs:?} went below the floor");
    }
}

//! Keeps the threads that send to one peer within its replay window.
//!
//! A message gets its counter when it is sealed, and is sent later without the lock. If its thread loses the processor in
//! between, other threads overtake it. boringtun drops a message that is more than 1,023 late, which is 3 ms of a fast stream.
//! So messages are sealed in rounds, and a round begins only when the last but one has been sent.

use std::sync::Arc;

/// Messages after which a round ends. Two rounds, each with one more super-packet, fit the replay window.
const ROUND_MESSAGES: usize = 384;
/// Refusals after which late messages are given up. A thread that waits serves no other peer, and may be the one with the timers.
const REFUSALS_MAX: usize = 4_000;

/// Stands for sealed messages. Drop it once they are sent.
#[derive(Clone, Debug, Default)]
pub struct Unsent(Arc<()>);

/// The last two rounds of one tunnel.
#[derive(Debug, Default)]
pub struct Window {
    messages: usize,
    refusals: usize,
    current: Unsent,
    previous: Unsent,
}

impl Window {
    /// Allows so many messages to be sealed. Returns `None` while they could push an unsent one out of the window, but
    /// [`REFUSALS_MAX`] times in a row at most.
    pub fn admit(&mut self, messages: usize) -> Option<Unsent> {
        if self.messages >= ROUND_MESSAGES {
            if Arc::get_mut(&mut self.previous.0).is_none() {
                if self.refusals < REFUSALS_MAX {
                    self.refusals += 1;
                    return None;
                }
                self.previous = Unsent::default();
            }
            std::mem::swap(&mut self.current, &mut self.previous);
            (self.messages, self.refusals) = (0, 0);
        }
        self.messages += messages;
        Some(self.current.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::super::udp::SEGMENTS_MAX;
    use super::*;

    #[test]
    fn an_unsent_message_is_overtaken_by_a_round_at_least_and_never_by_the_replay_window() {
        for size in [1, 45, SEGMENTS_MAX] {
            for earlier in 0..3 * ROUND_MESSAGES {
                let mut window = Window::default();
                assert!((0..earlier).all(|_| window.admit(1).is_some()));
                let late = window.admit(1).unwrap();
                let admitted = (0..2_000).take_while(|_| window.admit(size).is_some());
                let overtaking = admitted.count() * size;
                assert!((ROUND_MESSAGES..1_023).contains(&overtaking));
                drop(late);
                assert!(window.admit(size).is_some());
            }
        }
    }

    #[test]
    fn a_thread_that_never_sends_delays_the_others_once_and_for_a_limited_time() {
        let mut window = Window::default();
        let mut late = Vec::new();
        for _ in 0..2 {
            late.push(window.admit(1).unwrap());
            let refused = (0..3 * REFUSALS_MAX).filter(|_| window.admit(1).is_none());
            assert_eq!(refused.count(), REFUSALS_MAX);
        }
        drop(late);
    }
}

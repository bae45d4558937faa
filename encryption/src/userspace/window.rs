//! Keeps the threads that send to one peer within its replay window.
//!
//! A message gets its counter when it is sealed, and is sent later without the lock. If its thread loses the processor in
//! between, other threads overtake it. boringtun drops a message that is more than 1,023 late, which is 3 ms of a fast stream.
//! So messages are sealed in rounds, and a round begins only when the last but one has been sent.

use std::sync::Arc;

/// Messages after which a round ends. Two rounds, each with one more super-packet, fit the replay window.
const ROUND_MESSAGES: usize = 384;

/// Stands for sealed messages. Drop it once they are sent.
#[derive(Clone, Debug, Default)]
pub struct Unsent(Arc<()>);

/// The last two rounds of one tunnel.
#[derive(Debug, Default)]
pub struct Window {
    messages: usize,
    current: Unsent,
    previous: Unsent,
}

impl Window {
    /// Allows so many messages to be sealed. Returns `None` while they could push an unsent one out of the window.
    pub fn admit(&mut self, messages: usize) -> Option<Unsent> {
        if self.messages >= ROUND_MESSAGES {
            Arc::get_mut(&mut self.previous.0)?;
            std::mem::swap(&mut self.current, &mut self.previous);
            self.messages = 0;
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
}

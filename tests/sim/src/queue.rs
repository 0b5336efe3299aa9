//! The event queue: a hierarchical timing wheel.
//!
//! Times are split into 6-bit digits. The first digit in which an event's time differs from the
//! current time selects the wheel, and its value one of 64 slots. A slot of the lowest wheel is 1
//! µs. When that wheel is empty, the next slot of the lowest non-empty wheel cascades to the wheels
//! below. An event is thus appended once per lower digit, three or four times for a message, and
//! never compared or searched. With a million timers, a heap would miss the cache a dozen times per
//! event.

use std::collections::VecDeque;

use kad_core::Instant;

/// Events ordered by time, then by insertion.
///
/// Simultaneous events share a slot and slots preserve order, so no sequence number is needed. An
/// event takes 16 bytes here; its payload stays in a slab.
#[derive(Debug)]
pub(crate) struct Queue<T> {
    /// No event is earlier than this time.
    elapsed: u64,
    wheels: Vec<Wheel>,
    waiting: usize,
    payloads: Vec<Option<T>>,
    free: Vec<u32>,
}

/// Bits of a digit.
const DIGIT_BITS: u32 = 6;

/// Slots of a wheel.
const SLOTS: usize = 1 << DIGIT_BITS;

/// Digits of a time.
const WHEELS: u32 = u64::BITS.div_ceil(DIGIT_BITS);

/// Slots from this wheel on, 17 s and longer, free their memory when they cascade: they are rarely
/// used, and hold the timers of all nodes.
const FIRST_SHRINKING_WHEEL: usize = 4;

#[derive(Debug)]
struct Wheel {
    /// One bit for each slot that is not empty.
    occupied: u64,
    slots: Vec<VecDeque<(u64, Item)>>,
}

/// A timer, which carries nothing, or the index of a payload.
#[derive(Debug, Clone, Copy)]
enum Item {
    Timer(u32),
    Payload(u32),
}

/// An event that is due.
#[derive(Debug)]
pub(crate) enum Due<T> {
    /// The timer of a node.
    Timer(u32),
    /// A scheduled payload.
    Payload(T),
}

impl<T> Queue<T> {
    pub(crate) fn new() -> Self {
        let wheel = || Wheel {
            occupied: 0,
            slots: (0..SLOTS).map(|_| VecDeque::new()).collect(),
        };
        Self {
            elapsed: 0,
            wheels: (0..WHEELS).map(|_| wheel()).collect(),
            waiting: 0,
            payloads: Vec::new(),
            free: Vec::new(),
        }
    }

    /// The number of pending events.
    pub(crate) const fn len(&self) -> usize {
        self.waiting
    }

    /// Schedules an event. One in the past is due next.
    pub(crate) fn push(&mut self, at: Instant, payload: T) {
        let index = match self.free.pop() {
            Some(index) => {
                self.payloads[index as usize] = Some(payload);
                index
            }
            None => {
                self.payloads.push(Some(payload));
                (self.payloads.len() - 1) as u32
            }
        };
        self.insert(at, Item::Payload(index));
    }

    pub(crate) fn push_timer(&mut self, at: Instant, node: u32) {
        self.insert(at, Item::Timer(node));
    }

    /// Takes the next event that is not after `until`.
    pub(crate) fn pop(&mut self, until: Instant) -> Option<(Instant, Due<T>)> {
        loop {
            let level = self.wheels.iter().position(|wheel| wheel.occupied != 0)?;
            let slot = self.wheels[level].occupied.trailing_zeros();
            // Where the slot begins: the digits above are those of the time reached, those below
            // are zero.
            let shift = DIGIT_BITS * level as u32;
            let above = self.elapsed.checked_shr(shift + DIGIT_BITS).unwrap_or(0);
            let begins =
                above.checked_shl(shift + DIGIT_BITS).unwrap_or(0) | u64::from(slot) << shift;
            if begins > until.as_micros() {
                return None;
            }
            self.elapsed = begins;
            if level > 0 {
                self.cascade(level, slot as usize);
                continue;
            }
            let wheel = &mut self.wheels[0];
            let events = &mut wheel.slots[slot as usize];
            let next = events.pop_front();
            if events.is_empty() {
                wheel.occupied &= !(1 << slot);
            }
            let (at, item) = next?;
            self.waiting -= 1;
            let due = match item {
                Item::Timer(node) => Due::Timer(node),
                Item::Payload(index) => {
                    self.free.push(index);
                    Due::Payload(self.payloads[index as usize].take()?)
                }
            };
            return Some((Instant::from_micros(at), due));
        }
    }

    fn insert(&mut self, at: Instant, item: Item) {
        self.waiting += 1;
        self.add_to_wheel(at.as_micros().max(self.elapsed), item);
    }

    fn add_to_wheel(&mut self, at: u64, item: Item) {
        let differs = (at ^ self.elapsed).checked_ilog2().unwrap_or(0);
        let level = differs / DIGIT_BITS;
        let slot = (at >> (DIGIT_BITS * level)) as usize % SLOTS;
        let wheel = &mut self.wheels[level as usize];
        wheel.occupied |= 1 << slot;
        wheel.slots[slot].push_back((at, item));
    }

    /// Moves the events of a slot whose time has come to the wheels below.
    fn cascade(&mut self, level: usize, slot: usize) {
        let wheel = &mut self.wheels[level];
        wheel.occupied &= !(1 << slot);
        let mut events = std::mem::take(&mut wheel.slots[slot]);
        for (at, item) in events.drain(..) {
            self.add_to_wheel(at, item);
        }
        if level < FIRST_SHRINKING_WHEEL {
            self.wheels[level].slots[slot] = events;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cmp::Reverse;
    use std::collections::BinaryHeap;

    use super::*;
    use crate::SimRng;

    #[test]
    fn events_are_ordered_by_time_and_then_by_insertion() {
        let mut queue = Queue::new();
        let at = Instant::from_micros;
        queue.push(at(5), 'c');
        queue.push(at(3), 'a');
        queue.push_timer(at(5), 7);
        queue.push(at(3), 'b');
        let mut order = String::new();
        while let Some((_, due)) = queue.pop(at(5)) {
            match due {
                Due::Timer(node) => order.push_str(&node.to_string()),
                Due::Payload(letter) => order.push(letter),
            }
        }
        assert_eq!(order, "abc7");
        queue.push(at(9), 'd');
        assert!(queue.pop(at(8)).is_none());
        assert_eq!(queue.len(), 1);
    }

    #[test]
    fn behaves_like_a_heap() {
        for seed in 0..40 {
            let mut queue = Queue::new();
            let mut heap = BinaryHeap::new();
            let mut rng = SimRng::new(seed);
            let mut now = 0;
            for number in 0..4000_u64 {
                if rng.chance(0.55) {
                    // From the same moment to years ahead, and often at times that were used
                    // before.
                    let delay = rng.next_u64() >> (64 - rng.below(50)).min(63);
                    let at = if rng.chance(0.3) {
                        (now | 0xfff) + 1
                    } else {
                        now + delay
                    };
                    queue.push(Instant::from_micros(at), number);
                    heap.push(Reverse((at, number)));
                } else {
                    let until = now + (rng.next_u64() >> (64 - rng.below(50)).min(63));
                    let expected = heap.peek().filter(|Reverse((at, _))| *at <= until).copied();
                    match (queue.pop(Instant::from_micros(until)), expected) {
                        (Some((at, Due::Payload(got))), Some(Reverse(expected))) => {
                            heap.pop();
                            assert_eq!((at.as_micros(), got), expected);
                            now = expected.0;
                        }
                        (None, None) => now = until,
                        (got, expected) => panic!("{got:?} in the place of {expected:?}"),
                    }
                }
                assert_eq!(queue.len(), heap.len());
            }
        }
    }

    #[test]
    fn an_event_can_be_scheduled_at_the_maximum_instant() {
        let mut queue = Queue::new();
        queue.push(Instant::MAX, 'z');
        queue.push(Instant::from_micros(1), 'a');
        let next = |queue: &mut Queue<char>| match queue.pop(Instant::MAX) {
            Some((at, Due::Payload(letter))) => Some((at, letter)),
            _ => None,
        };
        assert_eq!(next(&mut queue), Some((Instant::from_micros(1), 'a')));
        assert_eq!(next(&mut queue), Some((Instant::MAX, 'z')));
        queue.push(Instant::from_micros(7), 'b');
        assert_eq!(
            next(&mut queue),
            Some((Instant::MAX, 'b')),
            "the past comes next"
        );
        assert_eq!(next(&mut queue), None);
    }
}

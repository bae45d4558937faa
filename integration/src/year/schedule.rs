//! The times of events, and the jumps of the clocks between them. Pure.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context as _, Error, Result, ensure};
use clap::ValueEnum as _;

use super::events::{DAY, HOUR, Kind, MINUTE};
use super::facts::{CLUSTERS, Facts, MEMBERS, Name};
use crate::scenario::Dice;

/// Longer than the certificates that `dev-ca` issues.
pub const YEAR_DAYS: u32 = 400;
/// Upgrades end before other events begin, because the last release is known to fail in those.
const UPGRADE_DAYS: u32 = 3;
/// A VM renews its certificate between two jumps, and may return for seven days after its expiry.
const JUMP_MAX: u32 = 6 * DAY;
/// The first days of an outage pass one by one, so that each has its key rotation.
const DAILY_JUMPS: u32 = 4;
const DAILY_JUMP: u32 = 25 * HOUR;
/// Ends each of those days. A key rotation that has begun with the long jump can end with this one, and no connection times out.
const SHORT_JUMP: u32 = 6;
const DRAWS_MAX: usize = 1_000;
const UNITS: [(char, u32); 3] = [('d', DAY), ('h', HOUR), ('m', MINUTE)];

/// Seconds, written as `3d4h5m`.
pub struct Time(pub u32);

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (mut left, mut text) = (self.0, String::new());
        for (letter, seconds) in UNITS {
            if left >= seconds {
                text += &format!("{}{letter}", left / seconds);
            }
            left %= seconds;
        }
        f.pad(if text.is_empty() { "0m" } else { &text })
    }
}

fn parse_time(mut text: &str) -> Option<u32> {
    let mut sum = 0_u32;
    for (letter, seconds) in UNITS {
        if let Some((count, rest)) = text.split_once(letter) {
            sum = sum.checked_add(seconds.checked_mul(count.parse().ok()?)?)?;
            text = rest;
        }
    }
    text.is_empty().then_some(sum)
}

/// Written as `KIND:TARGET@BEGIN+LENGTH`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Event {
    /// Its kind.
    pub kind: Kind,
    /// The cluster or member.
    pub target: Name,
    begin: u32,
    end: u32,
}

impl Event {
    /// A member has one event at a time, and a cluster one of each kind.
    fn collides(&self, other: &Self) -> bool {
        let overlaps = self.begin <= other.end && other.begin <= self.end;
        overlaps
            && self.target == other.target
            && (self.kind == other.kind || MEMBERS.contains(&self.target))
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = self.kind.to_possible_value().ok_or(fmt::Error)?;
        let (begin, length) = (Time(self.begin), Time(self.end - self.begin));
        write!(f, "{}:{}@{begin}+{length}", kind.get_name(), self.target)
    }
}

impl FromStr for Event {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let usage = || format!("{text} is not an event such as server-down:b@2d+3d12h");
        let parts: Vec<&str> = text.split([':', '@', '+']).collect();
        let [kind, target, begin, length] = parts.try_into().ok().with_context(usage)?;
        let kind = Kind::from_str(kind, false).ok().with_context(usage)?;
        let targets = kind.description().targets;
        let target = targets.iter().find(|name| **name == target);
        let target =
            target.with_context(|| format!("{text} needs one of the targets {targets:?}"))?;
        let begin = parse_time(begin).with_context(usage)?;
        let end = parse_time(length).and_then(|length| begin.checked_add(length));
        let end = end.with_context(usage)?;
        Ok(Self {
            kind,
            target,
            begin,
            end,
        })
    }
}

/// A check follows each step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// All clocks jump to this time.
    Jump(u32),
    /// The event begins.
    Begin(Event),
    /// The event ends.
    End(Event),
}

/// Events that can happen together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule {
    events: Vec<Event>,
    end: u32,
}

fn facts_of(active: &[Event]) -> Facts {
    let facts = active.iter().flat_map(|event| {
        let facts = event.kind.description().facts.iter();
        facts.map(|fact| (*fact, event.target))
    });
    Facts(facts.collect())
}

fn pick<T: Copy>(dice: &mut Dice, choices: &[T]) -> Option<T> {
    let place = usize::try_from(dice.below(choices.len() as u64)).ok()?;
    choices.get(place).copied()
}

impl Schedule {
    /// Reads events that are separated by spaces. The schedule lasts `days`, or until the last event ends.
    ///
    /// # Errors
    /// When one is malformed, or cannot happen amid the others.
    pub fn parse(text: &str, days: u32) -> Result<Self> {
        let events = text.split_whitespace().map(str::parse);
        Self::new(events.collect::<Result<_>>()?, days)
    }

    fn new(mut events: Vec<Event>, days: u32) -> Result<Self> {
        events.sort_by_key(|event| event.begin);
        for (place, event) in events.iter().enumerate() {
            for earlier in &events[..place] {
                ensure!(!event.collides(earlier), "{event} overlaps {earlier}");
            }
        }
        let end = events
            .iter()
            .map(|event| event.end)
            .fold(days * DAY, u32::max);
        let schedule = Self { events, end };
        let mut before = Facts::default();
        for (_, step, after) in schedule.changes() {
            if let Step::Begin(event) | Step::End(event) = step {
                let others = if step == Step::Begin(event) {
                    &before
                } else {
                    &after
                };
                let is_possible = (event.kind.description().is_possible)(others, event.target);
                ensure!(is_possible, "{event} cannot begin or end amid {others:?}");
            }
            before = after;
        }
        Ok(schedule)
    }

    /// Draws a year's events of these kinds, as far as they fit into `days`.
    #[must_use]
    pub fn draw(seed: u64, days: u32, kinds: &[Kind]) -> Self {
        let mut dice = Dice::new(seed);
        let mut schedule = Self {
            events: Vec::new(),
            end: days * DAY,
        };
        if kinds.contains(&Kind::Upgrade) {
            let mut clusters = CLUSTERS;
            clusters.sort_by_cached_key(|_| dice.below(1_000));
            for (day, target) in (0..UPGRADE_DAYS.min(days)).zip(clusters) {
                let begin = day * DAY;
                schedule.events.push(Event {
                    kind: Kind::Upgrade,
                    target,
                    begin,
                    end: begin,
                });
            }
        }
        for kind in kinds {
            for _ in 0..kind.description().per_year {
                let extended = (0..DRAWS_MAX).find_map(|_| {
                    let event = schedule.draw_event(&mut dice, *kind)?;
                    Self::new([&schedule.events[..], &[event]].concat(), days).ok()
                });
                schedule = extended.unwrap_or(schedule);
            }
        }
        schedule
    }

    fn draw_event(&self, dice: &mut Dice, kind: Kind) -> Option<Event> {
        // Chance alone would rarely let short events overlap.
        let host = pick(dice, &self.events).filter(|_| dice.below(2) == 0);
        let (from, until) = host.map_or((0, self.end), |host| (host.begin, host.end));
        let minutes = dice.below(((until - from) / MINUTE).into());
        let begin = from + u32::try_from(minutes).ok()? * MINUTE;
        let target = pick(dice, kind.description().targets)?;
        let end = begin + pick(dice, kind.description().lengths)?;
        (begin >= UPGRADE_DAYS * DAY && end + DAY <= self.end).then_some(Event {
            kind,
            target,
            begin,
            end,
        })
    }

    /// The clusters that begin with the last release.
    #[must_use]
    pub fn upgraded(&self) -> Vec<Name> {
        let upgrades = self
            .events
            .iter()
            .filter(|event| event.kind == Kind::Upgrade);
        upgrades.map(|event| event.target).collect()
    }

    fn changes(&self) -> Vec<(u32, Step, Facts)> {
        let both = |event: &Event| [(event.begin, *event), (event.end, *event)];
        let mut changes: Vec<_> = self.events.iter().flat_map(both).collect();
        changes.sort_by_key(|(time, _)| *time);
        let mut active = Vec::new();
        let change = |(time, event): (u32, Event)| {
            let step = if !active.contains(&event) {
                active.push(event);
                Step::Begin(event)
            } else {
                active.retain(|other| *other != event);
                Step::End(event)
            };
            (time, step, facts_of(&active))
        };
        changes.into_iter().map(change).collect()
    }

    /// All steps, each with the facts that hold after it.
    #[must_use]
    pub fn steps(&self) -> Vec<(Step, Facts)> {
        let (mut steps, mut now, mut facts) = (Vec::new(), 0, Facts::default());
        let mut daily_until = 0;
        for (time, step, after) in self.changes() {
            steps.extend(jumps(now, time, daily_until, &facts));
            if let Step::Begin(event) = step
                && !facts_of(&[event]).is_calm()
            {
                daily_until = daily_until.max(event.end.min(time + DAILY_JUMPS * DAILY_JUMP));
            }
            (now, facts) = (time, after);
            steps.push((step, facts.clone()));
        }
        steps.extend(jumps(now, self.end, 0, &facts));
        steps
    }
}

fn jumps(from: u32, until: u32, daily_until: u32, facts: &Facts) -> Vec<(Step, Facts)> {
    let (mut steps, mut now) = (Vec::new(), from);
    while now < until {
        let is_daily = now < daily_until;
        let length = (until - now).min(if is_daily { DAILY_JUMP } else { JUMP_MAX });
        now += length;
        if is_daily && length > HOUR {
            steps.push((Step::Jump(now - SHORT_JUMP), facts.clone()));
        }
        steps.push((Step::Jump(now), facts.clone()));
    }
    steps
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let events: Vec<String> = self.events.iter().map(Event::to_string).collect();
        f.write_str(&events.join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn year(seed: u64) -> Schedule {
        Schedule::draw(seed, YEAR_DAYS, Kind::value_variants())
    }

    #[test]
    fn a_seed_and_the_printed_events_both_repeat_a_year() {
        for seed in 0..20 {
            let drawn = year(seed);
            assert_eq!(drawn, year(seed));
            assert_ne!(drawn, year(seed + 1));
            assert_eq!(
                drawn,
                Schedule::parse(&drawn.to_string(), YEAR_DAYS).unwrap()
            );
        }
    }

    #[test]
    fn each_year_has_every_kind_and_overlaps_but_no_control() {
        for drawn in (0..20).map(year) {
            for kind in Kind::value_variants() {
                let count = drawn
                    .events
                    .iter()
                    .filter(|event| event.kind == *kind)
                    .count();
                let wanted = if *kind == Kind::Upgrade {
                    3
                } else {
                    kind.description().per_year
                };
                assert_eq!(count, wanted as usize, "{kind:?} in {drawn}");
            }
            assert!(drawn.events.windows(2).any(|two| two[1].begin < two[0].end));
        }
    }

    #[test]
    fn clocks_only_go_forward_and_stop_at_every_change() {
        for drawn in (0..20).map(year) {
            let mut now = 0;
            for (step, _) in drawn.steps() {
                match step {
                    Step::Jump(time) => {
                        assert!(time > now && time - now <= JUMP_MAX);
                        now = time;
                    }
                    Step::Begin(event) => assert_eq!(event.begin, now),
                    Step::End(event) => assert_eq!(event.end, now),
                }
            }
            assert_eq!(now, YEAR_DAYS * DAY);
            assert!(drawn.steps().last().unwrap().1.0.is_empty());
        }
    }

    #[test]
    fn malformed_and_impossible_events_are_refused() {
        for text in [
            "flood:a@1d+1d",
            "server-down:a1@1d+1d",
            "server-down:a@1d",
            "server-down:a@1w+1d",
            "server-down:a@99999d+1d",
            "node-off:a1@1d+2d agent-down:a1@2d+2d",
            "server-down:a@1d+2d vm-revoked:avm@2d+5d",
            "server-down:a@2d+2d vm-revoked:avm@1d+2d",
        ] {
            assert!(Schedule::parse(text, 9).is_err(), "{text}");
        }
    }
}

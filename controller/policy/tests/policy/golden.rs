//! The decisions themselves: thousands of random situations must end as they always did.
//!
//! Only what is decided is compared, not the numbers that explain it: a change that makes decisions faster keeps these hashes. One that changes what is
//! decided writes new ones, after the simulator has shown that it is better.

use std::fmt::Write as _;

use mosix_policy::{
    Candidate, Dice, Features, Figures, Local, Message, NodeId, Objective, Params, Partner, Record, Stance, Window, decide,
};
use rand::{RngCore, SeedableRng};

const MIB: u64 = 1 << 20;
const SITUATIONS: u64 = 4000;

/// Draws that depend on nothing but the seed.
struct Draw(Dice);

impl Draw {
    fn below(&mut self, end: u64) -> u64 {
        self.0.next_u64() % end.max(1)
    }

    fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    /// A multiple of a thousandth of `most`.
    fn up_to(&mut self, most: f64) -> f64 {
        self.below(1001) as f64 * most / 1000.0
    }

    fn of<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.below(all.len() as u64) as usize]
    }
}

fn record(draw: &mut Draw, node: u32, typical: u64, features: bool) -> Record {
    let memory_total_bytes = draw.of(&[1000, 4000]) * MIB;
    let free = draw.of(&[40, 200, 500, 900]) + draw.below(100);
    let lag_mean_s = draw.up_to(8.0) - 4.0;
    Record {
        node: NodeId(node),
        incarnation: 1,
        seq: 1,
        age_ms: draw.below(60_000) as u32,
        committed: (typical + draw.below(4)).saturating_sub(draw.below(4)) as u16,
        load: 0.0,
        speed: draw.of(&[1.0, 1.0, 1.0, 2.0, 1.0 / 3.0]),
        cpus: draw.of(&[1, 1, 2, 4]),
        memory_total_bytes,
        memory_free_bytes: memory_total_bytes * free / 1000,
        guests: 0,
        away: 0,
        closed: draw.one_in(12),
        features: Features::of_bits(if features { draw.of(&[7, 3, 1]) } else { 7 }),
        lag_mean_s: lag_mean_s as f32,
        lag_min_s: (lag_mean_s - draw.up_to(6.0)) as f32,
    }
}

fn candidate(draw: &mut Draw, key: u64, nodes: u64, plain: bool) -> Candidate {
    let partners = if plain || !draw.one_in(3) { 0 } else { 1 + draw.below(3) };
    Candidate {
        key,
        cpus: 1,
        cpu_age_s: draw.up_to(100.0),
        wall_age_s: draw.up_to(300.0),
        resident_s: draw.up_to(20.0),
        memory_bytes: draw.of(&[1, 20, 60, 300]) * MIB,
        home: NodeId(if plain || draw.one_in(2) { 0 } else { draw.below(nodes + 2) as u32 }),
        kappa: if plain { 0.0 } else { draw.of(&[0.0, 0.0, 0.05, 0.5, 3.0]) },
        cost_s: draw.of(&[0.05, 0.2, 0.2, 4.0]),
        in_flight: draw.one_in(15),
        pinned: draw.one_in(15),
        affinity: Default::default(),
        needs: Features::of_bits(if plain { 0 } else { draw.of(&[0, 0, 1, 2, 4]) }),
        lag_s: draw.up_to(10.0) - 5.0,
        restless: draw.of(&[0.0, 0.0, 0.7, 2.0, 4.0]),
        partners: (0..partners)
            .map(|_| Partner { node: NodeId(draw.below(nodes + 1) as u32), apart: draw.of(&[0.02, 0.2, 2.0]) })
            .collect(),
        unfit: Vec::new(),
    }
}

/// A situation of everyday: most often one that is nearly balanced.
fn situation(draw: &mut Draw, params: &Params, stance: Stance) -> (Local, Window, Vec<NodeId>) {
    let nodes = draw.of(&[0, 3, 8, 16, 16, 40, 64, 64]);
    let (typical, plain) = (draw.below(8), draw.one_in(2));
    let records = (1..=nodes).map(|node| record(draw, node as u32, typical, !plain)).collect();
    let mut window = Window::new(NodeId(0));
    window.merge(&Params { window_len: 100, max_records: 100, ..params.clone() }, Message { records, deaths: Vec::new() }, 0.0);
    let processes = draw.of(&[0, 1, 3, 8, 8, 100]);
    let candidates = (0..processes).map(|key| candidate(draw, key, nodes, plain)).collect();
    let total = 1000 * MIB;
    let figures = Figures {
        node: NodeId(0),
        speed: draw.of(&[1.0, 1.0, 2.0, 1.0 / 3.0]),
        cpus: draw.of(&[1, 1, 2]),
        committed: if draw.one_in(3) { processes as u16 } else { (typical + draw.below(3)) as u16 },
        memory_total_bytes: total,
        memory_used_bytes: total * draw.of(&[300, 600, 900, 960, 990, 1050]) / 1000,
    };
    let (incoming, outgoing) = (u16::from(draw.one_in(10)), u16::from(draw.one_in(10)));
    let tried = (0..draw.of(&[0, 0, 0, 1, 3, 5])).map(|_| NodeId(draw.below(nodes + 1) as u32)).collect();
    (Local { figures, incoming, outgoing, stance, crowded_s: f64::MAX, more_crowded_s: Vec::new(), candidates }, window, tried)
}

/// FNV-1a.
fn hash(text: &str) -> u64 {
    text.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}

/// The hash of all decisions, and how many of them move something.
fn decisions(params: &Params, stance: Stance) -> (u64, usize) {
    let mut draw = Draw(Dice::seed_from_u64(7));
    let (mut all, mut moves) = (String::new(), 0);
    for seed in 0..SITUATIONS {
        let (local, window, tried) = situation(&mut draw, params, stance);
        let outcome = decide(params, &local, &window, draw.up_to(20.0), &mut Dice::seed_from_u64(seed), &tried);
        let explanation = &outcome.explanation;
        moves += usize::from(outcome.action.is_some());
        let _ = match outcome.action {
            Some(action) => write!(all, "{seed} {} {} {}", action.rule.name(), action.key, action.target),
            None => write!(all, "{seed} stays"),
        };
        let rows: Vec<(u64, u32)> = explanation.rows.iter().map(|row| (row.key, row.target.0)).collect();
        let _ = writeln!(all, " {} {:?} {rows:?}", explanation.peers, explanation.left_out);
    }
    (hash(&all), moves)
}

#[test]
fn decisions_are_what_they_were() {
    let base = Params { stale_periods: 40.0, ..Params::default() };
    let cases = [
        ("balance", base.clone(), Stance::Open),
        ("no ushering", Params { usher: false, ..base.clone() }, Stance::Open),
        ("rotation", Params { rotation: true, ..base.clone() }, Stance::Open),
        ("opportunity cost", Params { objective: Objective::OpportunityCost, ..base.clone() }, Stance::Open),
        ("evict", base.clone(), Stance::Evict),
        ("drain", base, Stance::Drain),
    ];
    let found: Vec<(&str, u64, usize)> = cases
        .iter()
        .map(|(name, params, stance)| {
            let (hash, moves) = decisions(params, *stance);
            (*name, hash, moves)
        })
        .collect();
    assert_eq!(
        found,
        [
            ("balance", 9_033_841_346_383_380_825, 2068),
            ("no ushering", 65_863_024_796_410_776, 1963),
            ("rotation", 2_643_255_834_287_757_265, 2075),
            ("opportunity cost", 10_461_036_017_383_601_833, 2142),
            ("evict", 12_870_480_505_306_427_954, 2124),
            ("drain", 15_852_478_831_722_210_906, 2247),
        ]
    );
}

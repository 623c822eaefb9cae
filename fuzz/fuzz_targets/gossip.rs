//! Gossip: a datagram of a stranger, and messages of a member with the decisions that follow from them.

#![no_main]

use libfuzzer_sys::fuzz_target;
use mosix_policy::{Candidate, Features, Local, Message, NodeId, Params, Record, Stance, Window, decide};
use mosix_wire::cluster::GossipKey;
use mosix_wire::gossip::{MAX_PAYLOAD_BYTES, Opener};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;

/// A node with too much work.
const OWN: Record = Record {
    node: NodeId(1),
    incarnation: 1,
    seq: 1,
    age_ms: 0,
    committed: 3,
    load: 3.0,
    speed: 1.0,
    cpus: 1,
    memory_total_bytes: 1 << 30,
    memory_free_bytes: 1 << 29,
    guests: 0,
    away: 0,
    closed: false,
    features: Features::of_bits(0),
    lag_mean_s: 0.0,
    lag_min_s: 0.0,
};

fn local() -> Local {
    let candidates = vec![Candidate {
        key: 1,
        cpus: 1,
        cpu_age_s: 60.0,
        wall_age_s: 180.0,
        resident_s: 180.0,
        memory_bytes: 1 << 20,
        home: OWN.node,
        kappa: 0.0,
        cost_s: 0.1,
        in_flight: false,
        pinned: false,
        affinity: Default::default(),
        needs: OWN.features,
        lag_s: 0.0,
        restless: 0.0,
        partners: Vec::new(),
        unfit: Vec::new(),
    }];
    Local {
        figures: OWN.figures(),
        incoming: 0,
        outgoing: 0,
        stance: Stance::Open,
        crowded_s: 180.0,
        more_crowded_s: Vec::new(),
        candidates,
    }
}

fuzz_target!(|bytes: &[u8]| {
    assert!(Opener::new(&GossipKey::new([7; 32]), 2..5).unwrap().open(bytes).is_err());
    let (params, mut window, mut rng) = (Params::default(), Window::new(OWN.node), ChaCha8Rng::seed_from_u64(0));
    let (mut unread, mut now_s) = (bytes, 0.0);
    while let Ok(((pause_s, message), rest)) = postcard::take_from_bytes::<(u8, Message)>(unread) {
        (unread, now_s) = (rest, now_s + f64::from(pause_s));
        window.merge(&params, message, now_s);
        window.hint_targets(&params, now_s, 1);
        if let Some(action) = decide(&params, &local(), &window, now_s, &mut rng, &[]).action {
            assert_ne!(action.target, OWN.node);
            window.bump(action.target, 1 << 20);
        }
        // What a node has heard must not keep it from sending.
        assert!(postcard::to_stdvec(&window.compose(&params, OWN, now_s, &mut rng)).unwrap().len() <= MAX_PAYLOAD_BYTES);
    }
});

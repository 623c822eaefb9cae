use std::time::Instant;

use mosix_api::control::{GuestRow, NodeRow, ProcessRow, Status};
use mosix_api::events::{Move, What};
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers, MouseButton, MouseEvent, MouseEventKind};

use super::layout::Areas;
use super::model::{Focus, Playing, ProcessId, Sort, View};
use super::*;

fn node(number: usize) -> NodeRow {
    NodeRow {
        name: format!("ws{number}"),
        state: "up".into(),
        speed: 1.0,
        cpus: 2,
        load: number as f64 / 2.0,
        memory_total_bytes: 8 << 30,
        memory_free_bytes: 2 << 30,
        guests: 1,
        away: 0,
        age_s: Some(0.1),
        paging: None,
    }
}

fn process(pid: i32) -> ProcessRow {
    ProcessRow {
        pid,
        command: format!("job{pid}"),
        uid: 1000,
        node: format!("ws{}", pid % 4 + 1),
        since_s: 3.0,
        cpu_s: f64::from(pid),
        rss_bytes: 1 << 20,
        moves: 1,
        state: "running".into(),
        rules: Vec::new(),
        paging: None,
    }
}

fn snapshot(nodes: usize, processes: i32) -> Snapshot {
    let guest =
        GuestRow { pid: 900, home: "ws3".into(), home_pid: 77, command: "visitor".into(), uid: 1000, since_s: 1.0, rss_bytes: 1 << 20 };
    let of = Move { id: "1-1".into(), pid: 1, command: "job1".into(), from: "ws1".into(), to: "ws2".into(), ..Move::default() };
    Snapshot {
        homes: Vec::new(),
        details: [].into(),
        status: Some(Status {
            health: format!("{nodes} of {nodes} nodes up"),
            this_node: "ws1".into(),
            balance: Some(true),
            observed: None,
            nodes: (1..=nodes).map(node).collect(),
        }),
        processes: (1..=processes).map(process).collect(),
        guests: vec![guest],
        events: vec![Recorded { seq: 1, time_ms: 0, what: What::Moved { of, total_ms: 90.0, freeze_ms: 12.0, sent_bytes: 1 } }],
        playing: None,
    }
}

fn model(size: (u16, u16), nodes: usize, processes: i32) -> Model {
    let mut model = Model::new(size.into(), true);
    model.hear(News::Snapshot(Box::new(snapshot(nodes, processes))));
    model
}

fn press(model: &mut Model, codes: impl IntoIterator<Item = KeyCode>) -> Option<Wish> {
    codes.into_iter().filter_map(|code| model.press(KeyEvent::from(code))).last()
}

fn letters(text: &str) -> impl Iterator<Item = KeyCode> {
    text.chars().map(KeyCode::Char)
}

#[test]
fn four_nodes_fit_on_a_small_terminal() {
    let lines = rendered(&model((80, 24), 4, 6));
    let text = lines.join("\n");
    assert!(lines[0].starts_with("ws1: 4 of 4 nodes up"), "{text}");
    assert!(lines[2].starts_with("ws1*") && lines[2].contains("[|||       ] 0.5/2    [||||||||  ] 8.0 GiB"), "{text}");
    assert!(text.contains("job6") && text.contains("visitor") && text.contains("? help"), "{text}");
    assert!(text.contains("job1 (1) ws1 -> ws2"), "{text}");
    assert!(lines.iter().all(|line| line.chars().count() <= 80));
}

#[test]
fn of_a_hundred_nodes_the_selected_one_is_on_the_screen() {
    let mut model = model((80, 24), 100, 200);
    press(&mut model, [KeyCode::Tab, KeyCode::End]);
    let text = rendered(&model).join("\n");
    assert!(text.contains("ws100 ") && !text.contains("ws50 "), "{text}");
    assert_eq!(press(&mut model, [KeyCode::Enter]), Some(Wish::History(Subject::Node("ws100".into()))));
}

#[test]
fn every_view_can_be_drawn_in_every_size() {
    for size in [(1, 1), (20, 4), (80, 7), (300, 100)] {
        for keys in ["", "?", "/x", "m"] {
            let mut model = model(size, 4, 30);
            press(&mut model, letters(keys));
            rendered(&model);
        }
        let mut model = model(size, 4, 30);
        press(&mut model, [KeyCode::Enter]);
        rendered(&model);
        rendered(&Model::new(size.into(), false));
    }
}

#[test]
fn the_filter_finds_processes_and_the_order_changes() {
    let mut model = model((120, 40), 4, 30);
    press(&mut model, letters("/JOB2"));
    assert_eq!(model.shown().len(), 11);
    press(&mut model, [KeyCode::Enter, KeyCode::Char('s'), KeyCode::Char('s')]);
    assert_eq!(model.sort, Sort::Cpu);
    assert_eq!(model.shown()[0].command, "job29");
    press(&mut model, letters("r"));
    assert_eq!(model.shown()[0].command, "job2");
    press(&mut model, [KeyCode::Esc]);
    assert_eq!(model.shown().len(), 31);
}

#[test]
fn a_selected_process_stays_selected_and_can_be_moved() {
    let mut model = model((100, 30), 4, 8);
    press(&mut model, letters("/job6"));
    press(&mut model, [KeyCode::Enter, KeyCode::Home, KeyCode::Esc]);
    model.hear(News::Snapshot(Box::new(snapshot(4, 7))));
    assert_eq!(model.process, Some(ProcessId { home: "ws1".into(), pid: 6 }));
    press(&mut model, letters("m"));
    let text = rendered(&model).join("\n");
    assert!(text.contains("Move process 6 to"), "{text}");
    assert_eq!(press(&mut model, [KeyCode::End, KeyCode::Enter]), Some(Wish::Move { pid: 6, to: "ws4".into() }));
    assert_eq!(model.view, View::Tables);
}

#[test]
fn a_guest_is_moved_by_its_home() {
    let mut model = model((100, 30), 4, 8);
    press(&mut model, letters("/visitor"));
    assert_eq!(press(&mut model, [KeyCode::Enter, KeyCode::Char('m')]), None);
    assert!(model.notice.as_ref().unwrap().contains("home ws3"));
}

#[test]
fn a_click_selects_and_another_one_opens() {
    let mut model = model((80, 24), 4, 8);
    let row = Areas::of(&model).nodes.y + 3;
    let click = MouseEvent { kind: MouseEventKind::Down(MouseButton::Left), column: 5, row, modifiers: KeyModifiers::NONE };
    assert_eq!(model.point(click), None);
    assert_eq!((model.focus, model.node.as_deref()), (Focus::Nodes, Some("ws3")));
    assert_eq!(model.point(click), Some(Wish::History(Subject::Node("ws3".into()))));
}

#[test]
fn a_silent_daemon_is_said_beside_the_last_figures() {
    let mut model = model((80, 24), 4, 8);
    model.hear(News::Silent("no mosixd answers".into()));
    let lines = rendered(&model);
    assert!(lines[0].contains("does not answer, trying again") && lines[2].starts_with("ws1*"), "{lines:?}");
    model.hear(News::Snapshot(Box::new(snapshot(4, 8))));
    assert!(rendered(&model)[0].contains("nodes up"));
}

#[test]
fn a_record_has_keys_of_its_own_and_moves_nothing() {
    let mut model = model((100, 30), 4, 8);
    let playing = Some(Playing { time_ms: 1_766_390_400_000, speed: 10.0, is_paused: false, has_ended: false });
    for _ in 0..3 {
        model.hear(News::Snapshot(Box::new(Snapshot { playing, ..snapshot(4, 8) })));
    }
    assert_eq!(model.events.len(), 1, "each frame has all events");
    let lines = rendered(&model);
    assert!(lines[0].starts_with("2025-12-2") && lines[0].contains("(x10)  ws1: 4 of 4 nodes up"), "{lines:?}");
    for (key, control) in [(KeyCode::Char(' '), Control::Pause), (KeyCode::Left, Control::Back), (KeyCode::Char('+'), Control::Faster)] {
        assert_eq!(press(&mut model, [key]), Some(Wish::Play(control)));
    }
    press(&mut model, letters("/job1 "));
    assert_eq!(model.filter, "job1 ");
    assert_eq!(press(&mut model, [KeyCode::Esc, KeyCode::Char('m'), KeyCode::Enter]), Some(Wish::History(model.subject().unwrap())));
}

#[test]
fn one_frame_as_text_has_all_rows_and_no_keys() {
    let text = once(snapshot(100, 200));
    assert_eq!(text.lines().count(), 1 + 101 + 202 + 2, "{text}");
    assert!(!text.contains("? help"));
}

/// Prints what a frame costs: `cargo test -p mosixctl --lib cost_of_a_frame -- --ignored --nocapture`
#[test]
#[ignore = "a measurement"]
fn cost_of_a_frame() {
    let model = model((200, 60), 16, 200);
    let start = Instant::now();
    (0..100).for_each(|_| drop(rendered(&model)));
    println!("{:.2} ms", start.elapsed().as_secs_f64() * 10.0);
}

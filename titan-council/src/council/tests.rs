use std::collections::VecDeque;

use super::*;
use crate::simulation::disk::SimDisk;

const ALL: [Member; 3] = [Member(1), Member(2), Member(3)];

fn open(me: u8, members: &[Member], disk: &SimDisk) -> Council<SimDisk> {
    Council::open(Member(me), members, disk.clone()).expect("the disk is good")
}

/// Lets members talk for a while. Returns what each of them says at last.
fn talk(members: &mut [Council<SimDisk>], ticks: u32) -> Vec<(u64, Option<Leader>)> {
    for _ in 0..ticks {
        members.iter_mut().for_each(Council::tick);
        loop {
            let acts = members.iter_mut().flat_map(|member| member.act().expect("the disk is good").messages);
            let messages: Vec<Message> = acts.collect();
            if messages.is_empty() {
                break;
            }
            for message in messages {
                let bytes = postcard::to_allocvec(&message).unwrap();
                let heard: Message = postcard::from_bytes(&bytes).unwrap();
                members[usize::from(message.to().0) - 1].hear(heard);
            }
        }
    }
    members.iter_mut().map(|member| member.act().map(|acts| (acts.settled, acts.leader)).unwrap()).collect()
}

#[test]
fn a_single_member_settles_what_its_disk_has_and_leads_anew_each_time() {
    let (disk, members) = (SimDisk::default(), [Member(7)]);
    let mut council = open(7, &members, &disk);
    let first = council.act().unwrap();
    assert_eq!([council.propose("one".into()), council.propose("two".into())], [Ok(0), Ok(1)]);
    assert_eq!((first.settled, council.settled()), (0, 0));
    assert_eq!(council.act().unwrap().settled, 2);
    drop(council);
    let mut council = open(7, &members, &disk);
    assert_eq!(council.settled_from(1, 100), ["two"]);
    assert!(council.act().unwrap().leader > first.leader);
}

#[test]
fn settled_records_come_in_portions() {
    let mut council = open(1, &[Member(1)], &SimDisk::default());
    for record in ["one", "three", "five", "seven"] {
        council.propose(record.into()).unwrap();
    }
    council.act().unwrap();
    assert_eq!(council.settled_from(0, 8), ["one", "three"]);
    assert_eq!(council.settled_from(2, 0), ["five"]);
    assert_eq!(council.settled_from(4, 100), Vec::<Bytes>::new());
}

#[test]
fn nothing_is_said_after_the_disk_has_failed() {
    let disk = SimDisk::default();
    let mut council = open(1, &ALL, &disk);
    disk.fail_after(Some(0));
    assert!(matches!(council.act(), Err(CouncilError::Disk(_))));
    assert!(matches!(council.act(), Err(CouncilError::Failed)));
}

#[test]
fn the_file_of_another_member_is_refused() {
    let disk = SimDisk::default();
    open(1, &ALL, &disk).act().unwrap();
    let error = Council::open(Member(2), &ALL, disk.clone()).err().expect("it isn't its own");
    assert_eq!(error.to_string(), "the log file belongs to replica 1 of 1, 2, 3, not to replica 2 of 1, 2, 3");
    assert!(Council::open(Member(1), &ALL[..2], disk).is_err());
}

#[test]
fn three_members_agree_on_a_leader_and_its_records() {
    let mut members: Vec<_> = (1..=3).map(|me| open(me, &ALL, &SimDisk::default())).collect();
    let leader = talk(&mut members, 30)[0].1.expect("they had time for an election");
    for member in &mut members {
        let is_leader = member.me == leader.member;
        assert_eq!(member.propose("one".into()), if is_leader { Ok(0) } else { Err(NotLeading) });
    }
    assert_eq!(talk(&mut members, 1), [(1, Some(leader)); 3]);
}

#[test]
fn a_council_can_move_to_another_thread() {
    fn check<T: Send>() {}
    check::<Council<SimDisk>>();
}

/// Lets members talk while programs take many ticks for each message that isn't urgent. All that lead append a record in each tick.
fn talk_slowly(members: &mut [Council<SimDisk>], ticks: u64, delay: u64) {
    let mut on_their_way = VecDeque::new();
    for now in 0..ticks {
        members.iter_mut().for_each(Council::tick);
        while let Some((_, message)) = on_their_way.pop_front_if(|(due, _): &mut (u64, Message)| *due <= now) {
            members[usize::from(message.to().0) - 1].hear(message);
        }
        for member in members.iter_mut() {
            // Members that don't lead refuse it.
            let _ = member.propose("one".into());
        }
        let messages: Vec<Message> = members.iter_mut().flat_map(|member| member.act().unwrap().messages).collect();
        for message in messages {
            match message.is_urgent() {
                true => members[usize::from(message.to().0) - 1].hear(message),
                false => on_their_way.push_back((now + delay, message)),
            }
        }
    }
}

#[test]
fn records_are_settled_steadily_though_each_message_takes_seconds() {
    let mut members: Vec<_> = (1..=3).map(|me| open(me, &ALL, &SimDisk::default())).collect();
    talk_slowly(&mut members, 1_500, 40);
    // The election takes some of these ticks. After it a record is settled in each.
    let settled: Vec<u64> = members.iter().map(Council::settled).collect();
    assert!(settled.iter().all(|&settled| settled > 1_100), "{settled:?}");
}

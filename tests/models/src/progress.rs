//! A liveness check, which searches for a state from which the model cannot finish.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Instant;

use stateright::Model;

/// Returns a state from which no sequence of guaranteed steps reaches a final state. If there is
/// none, the model can finish from every state, even if only guaranteed steps ever happen.
pub(crate) fn stuck<M>(
    model: &M,
    is_guaranteed: impl Fn(&M::State, &M::Action) -> bool,
    is_over: impl Fn(&M::State) -> bool,
) -> Option<M::State>
where
    M: Model,
    M::State: Clone + Eq + Hash,
{
    let start = Instant::now();
    let mut states = model.init_states();
    let mut numbers: HashMap<M::State, u32> = states.iter().cloned().zip(0..).collect();
    // For each state, the states that reach it in one guaranteed step.
    let mut predecessors: Vec<Vec<u32>> = vec![Vec::new(); states.len()];
    let mut next = 0;
    let mut steps = Vec::new();
    while next < states.len() {
        let state = states[next].clone();
        model.actions(&state, &mut steps);
        for step in steps.drain(..) {
            let is_guaranteed = is_guaranteed(&state, &step);
            let Some(after) = model.next_state(&state, step) else {
                continue;
            };
            let number = *numbers.entry(after).or_insert_with_key(|after| {
                states.push(after.clone());
                predecessors.push(Vec::new());
                states.len() as u32 - 1
            });
            if is_guaranteed {
                predecessors[number as usize].push(next as u32);
            }
        }
        next += 1;
    }
    let over = (0..).zip(&states).filter(|(_, state)| is_over(state));
    let mut open: Vec<u32> = over.map(|(number, _)| number).collect();
    let mut reaches = vec![false; states.len()];
    while let Some(number) = open.pop() {
        if !std::mem::replace(&mut reaches[number as usize], true) {
            open.extend(&predecessors[number as usize]);
        }
    }
    println!("{} states in {:?}", states.len(), start.elapsed());
    let stuck = reaches.iter().position(|reaches| !reaches)?;
    Some(states[stuck].clone())
}

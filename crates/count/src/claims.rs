//! Measures the handling of slot claims.

use larder_core::{
    Member, Version,
    claim::{ClaimResponse, ControlCall, ControlMessage, ControlReply, SlotsClaim},
    placement::Slot,
    stats::Protocol,
    version::HybridTime,
};

use crate::{
    count_instructions,
    node::{NodeFixture, NullTransport, config_for, keys},
};

/// Measures a peer claiming all of this node's slots. The handoff of entries happens later and is not counted.
pub(crate) fn all_slots(count: usize) -> usize {
    let setup = NodeFixture::new(
        "a",
        config_for(count),
        [Member::new("a", "a:1"), Member { weight: 0, ..Member::new("b", "b:1") }],
        NullTransport,
    );
    setup.fill(&keys(0, count));
    let service = setup.group.node().service(Protocol::Grpc);
    let term = Version::new(HybridTime::from_bits(setup.group.node().identity().reading().to_bits() + 1), 2);
    let claim = SlotsClaim {
        term,
        last_active_term: Version::ZERO,
        redirected_by: None,
        is_polite: false,
        slots: Slot::all().collect(),
    };
    let mut request = Some(ControlMessage::new("b".into(), 2, ControlCall::Claim(claim)));
    let mut reply = None;
    count_instructions(&mut || {
        let request = request.take().expect("it is sent once");
        reply = Some(setup.runtime.block_on(service.control(request)));
    });
    let Some(Ok(ControlReply::Claimed(answers, _))) = reply else { panic!("a claim was not answered") };
    assert!(
        matches!(answers.as_slice(), [(slots, ClaimResponse::Released { was_active: true })] if slots.len() == Slot::all().len())
    );
    1
}

use super::*;

#[tokio::test(start_paused = true)]
async fn p13_the_holder_query_fails_if_the_result_depends_on_a_failed_member() {
    let f = Fixture::new(3);
    let claim = f.granted("a").await;
    let holder = f.quorum.holder(&f.key, TIMEOUT).await.unwrap();
    assert_eq!(holder.unwrap().value, b"a");
    f.stores[1]
        .memory
        .release(slice::from_ref(&claim), TIMEOUT)
        .only()
        .await
        .unwrap();
    f.stores[2].always(Some(InjectedFault::Fail));
    assert!(f.quorum.holder(&f.key, TIMEOUT).await.is_err());
    f.stores[0]
        .memory
        .release(slice::from_ref(&claim), TIMEOUT)
        .only()
        .await
        .unwrap();
    assert!(f.quorum.holder(&f.key, TIMEOUT).await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_key_that_no_majority_agrees_on_has_no_holder() {
    let f = Fixture::new(3);
    for (member, value) in ["a", "b", "c"].into_iter().enumerate() {
        f.taken_at(member, value).await;
    }
    assert!(f.quorum.holder(&f.key, TIMEOUT).await.unwrap().is_none());
}

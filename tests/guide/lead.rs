async fn lead(term: &Term, stop: &CancellationToken, step: &impl AsyncFn(&Term)) {
    while !stop.is_cancelled() && !term.has_ended() {
        step(term).await;
    }
}

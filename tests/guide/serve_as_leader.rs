/// Does the leader's work whenever this process is elected. When `stop` is cancelled, it finishes the current step.
async fn serve(
    campaign: Arc<Campaign>,
    stop: CancellationToken,
    step: impl AsyncFn(&Term),
) -> Result<(), Error> {
    while let Some(elected) = stop.run_until_cancelled(campaign.elected()).await {
        let term = match elected {
            // For example, the password is wrong. The next call to `elected` retries after a delay.
            Err(Error::Refused { .. }) => continue,
            term => term?,
        };
        // When the term ends, this drops the work, and the campaign rejoins the queue.
        let _ = term.run_until_ended(lead(&term, &stop, &step)).await;
    }
    Ok(())
}

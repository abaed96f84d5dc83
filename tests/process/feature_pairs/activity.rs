//! A feature between its beginning and its end.

use std::rc::Rc;

use futures::future::LocalBoxFuture;

use super::run::Run;

type Probe = Box<dyn for<'a> Fn(&'a Run) -> LocalBoxFuture<'a, bool>>;
type Ending = Box<dyn for<'a> FnOnce(&'a mut Run) -> LocalBoxFuture<'a, ()>>;

pub struct Activity {
    probe: Probe,
    ending: Ending,
}

impl Activity {
    /// `probe` returns whether the feature is still in progress. `ending` completes the feature and checks
    /// its result.
    pub fn new(
        probe: impl AsyncFn(&Run) -> bool + 'static,
        ending: impl AsyncFnOnce(&mut Run) + 'static,
    ) -> Activity {
        let probe = Rc::new(probe);
        Activity {
            probe: Box::new(move |run| {
                let probe = probe.clone();
                Box::pin(async move { probe(run).await })
            }),
            ending: Box::new(move |run| Box::pin(ending(run))),
        }
    }

    /// Returns an activity that makes no progress by itself, so it lasts until its ending.
    pub fn until(ending: impl AsyncFnOnce(&mut Run) + 'static) -> Activity {
        Activity::new(async |_| true, ending)
    }

    pub async fn is_in_progress(&self, run: &Run) -> bool {
        (self.probe)(run).await
    }

    pub async fn end(self, run: &mut Run) {
        (self.ending)(run).await;
    }
}

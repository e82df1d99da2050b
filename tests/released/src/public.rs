//! Finds a crate's public types and re-exports, and the paths by which users refer to them.

use std::collections::HashMap;

use rustdoc_types::{Crate, Id, ItemEnum};

use crate::program::name_of;
use crate::syntax::Result;

#[derive(Default)]
pub(crate) struct Public {
    pub(crate) paths: HashMap<Id, String>,
    /// The crate's own types, in declaration order.
    pub(crate) types: Vec<(Id, String)>,
    /// The paths of the items that are re-exported from other crates.
    pub(crate) reexports: Vec<String>,
}

impl Public {
    pub(crate) fn of(documentation: &Crate) -> Result<Self> {
        let mut public = Self::default();
        public.enter(documentation, &documentation.root, "redlease")?;
        Ok(public)
    }

    fn enter(&mut self, documentation: &Crate, id: &Id, path: &str) -> Result<()> {
        match &documentation.index[id].inner {
            ItemEnum::Module(module) => {
                for id in &module.items {
                    let item = &documentation.index[id];
                    let name = match &item.inner {
                        ItemEnum::Use(reexport) => &reexport.name,
                        _ => name_of(item),
                    };
                    self.enter(documentation, id, &format!("{path}::{name}"))?;
                }
            }
            ItemEnum::Use(reexport) => {
                let target = reexport.id.ok_or("a re-export has no target in the JSON")?;
                if documentation.index.contains_key(&target) {
                    return self.enter(documentation, &target, path);
                }
                self.reexports.push(path.to_owned());
                self.paths.insert(target, path.to_owned());
            }
            ItemEnum::Struct(_) | ItemEnum::Enum(_) => {
                self.types.push((*id, path.to_owned()));
                self.paths.insert(*id, path.to_owned());
            }
            other => return Err(format!("{path}: the generator does not support {other:?}")),
        }
        Ok(())
    }
}

//! [`QueryTree`]: what a query uses, according to the tree that `debug_print_rewritten` prints.
//!
//! That tree has the definitions of all views and the policies of row security in it. Unlike a plan, it also names each
//! function, and the tables that the planner has left out. Its format is internal to PostgreSQL.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash, Hasher},
};

/// The OIDs below this belong to PostgreSQL's own objects.
pub(in crate::postgres) const FIRST_USER_OID: u32 = 16_384;

/// These fields list or number all columns of a table or a join, whether or not the query reads them.
const COLUMN_LISTS: [&str; 5] = [":eref", ":joinaliasvars", ":joinleftcols", ":joinrightcols", ":varattnosyn"];

/// The large numbers in these fields are no functions, operators, types or collations.
const OTHER_NUMBERS: [&str; 4] = [":relid", ":resorigtbl", ":checkAsUser", ":constraintDeps"];

/// The server adds this to the numbers in a set of columns, so that those of system columns are positive too.
const COLUMN_NUMBER_OFFSET: i32 = 7;

/// A node such as `{VAR :varno 1 :varattno 2}`.
#[derive(Default, Debug)]
pub(in crate::postgres) struct TreeNode {
    pub(in crate::postgres) kind: String,
    /// The numbers in each field.
    fields: BTreeMap<String, Vec<u32>>,
    /// The quoted strings in its fields. Those of an alias are the names of its columns.
    pub(super) strings: Vec<String>,
    /// The name of an alias, of a CTE, or of the CTE that a range entry scans.
    pub(super) name: String,
    /// The value of a constant.
    pub(in crate::postgres) bytes: Vec<u8>,
    /// The places of the nodes in each field.
    pub(super) children: BTreeMap<String, Vec<usize>>,
    pub(super) parent: Option<(usize, String)>,
}

impl TreeNode {
    pub(in crate::postgres) fn number(&self, field: &str) -> Option<u32> {
        self.numbers(field).first().copied()
    }

    pub(in crate::postgres) fn numbers(&self, field: &str) -> &[u32] {
        self.fields.get(field).map_or(&[], Vec::as_slice)
    }

    /// Returns whether this is the constant `false` or NULL.
    fn is_false(&self) -> bool {
        self.kind == "CONST" && self.bytes.iter().all(|byte| *byte == 0)
    }
}

#[derive(Default, Debug)]
pub(in crate::postgres) struct QueryTree {
    pub(in crate::postgres) nodes: Vec<TreeNode>,
    /// A hash of the tree that a new column of a table leaves as it is, unless the query reads that.
    pub(in crate::postgres) digest: u64,
    /// Whether the query may use a function, an operator, a type or a collation that is not built in.
    pub(in crate::postgres) has_users_objects: bool,
}

impl QueryTree {
    pub(in crate::postgres) fn parse(text: &str) -> Self {
        let (mut nodes, mut open) = (Vec::<TreeNode>::new(), Vec::<(TreeNode, String)>::new());
        let mut tokens = tokenize(text);
        while let Some(token) = tokens.next() {
            match (token, open.last_mut()) {
                ("{", _) => {
                    let kind = tokens.next().unwrap_or_default().to_owned();
                    open.push((TreeNode { kind, ..TreeNode::default() }, String::new()));
                }
                ("}", _) => {
                    let Some((node, _)) = open.pop() else { continue };
                    if let Some((parent, field)) = open.last_mut() {
                        parent.children.entry(field.clone()).or_default().push(nodes.len());
                    }
                    for (field, children) in &node.children {
                        let parent = Some((nodes.len(), field.clone()));
                        children.iter().for_each(|child| nodes[*child].parent.clone_from(&parent));
                    }
                    nodes.push(node);
                }
                // A value is printed as its length and then its bytes, which may have a sign.
                ("[", Some((node, field))) if field == "constvalue" => {
                    node.bytes =
                        tokens.by_ref().map_while(|byte| Some(byte.parse::<i16>().ok()?.to_le_bytes()[0])).collect();
                }
                (":aliasname" | ":ctename", Some((node, _))) => node.name = unescape(tokens.next().unwrap_or_default()),
                (_, Some((_, field))) if token.starts_with(':') => token[1..].clone_into(field),
                (_, Some((node, _))) if token.starts_with('"') => {
                    node.strings.push(unescape(token[1..].strip_suffix('"').unwrap_or_default()));
                }
                (_, Some((node, field))) => node.fields.entry(field.clone()).or_default().extend(token.parse::<u32>()),
                (_, None) => {}
            }
        }
        let (mut hasher, mut field, mut has_users_objects) = (DefaultHasher::new(), "", false);
        for token in without_column_lists(tokenize(text)) {
            token.hash(&mut hasher);
            field = if token.starts_with(':') { token } else { field };
            let may_be_object = !OTHER_NUMBERS.contains(&field) && !field.contains("typmod");
            has_users_objects |= may_be_object && token.parse::<u32>().is_ok_and(|number| number >= FIRST_USER_OID);
        }
        Self { nodes, digest: hasher.finish(), has_users_objects }
    }

    /// Returns the OIDs of the tables and views.
    pub(in crate::postgres) fn relations(&self) -> BTreeSet<u32> {
        ids_in(self.nodes.iter(), &["relid"])
    }

    /// Returns the OIDs of the functions, including those behind operators and casts, but not those in the `skipped` nodes.
    pub(in crate::postgres) fn functions(&self, skipped: &BTreeSet<usize>) -> BTreeSet<u32> {
        let nodes = self.nodes.iter().enumerate().filter(|(place, _)| !skipped.contains(place));
        ids_in(nodes.map(|(_, node)| node), &["funcid", "opfuncid", "aggfnoid", "winfnoid"])
    }

    /// Returns the function and the number of arguments of each call.
    pub(in crate::postgres) fn calls(&self) -> impl Iterator<Item = (u32, usize)> {
        self.nodes
            .iter()
            .filter_map(|node| Some((node.number("funcid")?, node.children.get("args").map_or(0, Vec::len))))
    }

    pub(in crate::postgres) fn collations(&self) -> BTreeSet<u32> {
        ids_in(self.nodes.iter(), &["inputcollid", "varcollid", "collOid"])
    }

    /// Returns the OIDs of the types, and some small numbers that are no OIDs.
    pub(in crate::postgres) fn types(&self) -> BTreeSet<u32> {
        let is_about_types = |field: &str| ["type", "types", "typeid", "typid"].iter().any(|end| field.ends_with(end));
        let fields = self.nodes.iter().flat_map(|node| &node.fields).filter(|(field, _)| is_about_types(field));
        fields.flat_map(|(_, ids)| ids.iter().copied()).collect()
    }

    /// Returns the numbers of the columns that the query reads from each relation. Zero stands for the whole row, and
    /// system columns are negative.
    pub(in crate::postgres) fn selected_columns(&self) -> BTreeMap<u32, BTreeSet<i32>> {
        let mut selected = BTreeMap::<_, BTreeSet<_>>::new();
        for (relation, node) in self.relation_nodes() {
            let numbers = node.numbers("selectedCols").iter().map(|member| member.cast_signed() - COLUMN_NUMBER_OFFSET);
            selected.entry(relation).or_default().extend(numbers);
        }
        selected
    }

    /// Returns the tables that row security applies to, each with whether it hides all rows, as it does without a policy.
    pub(in crate::postgres) fn secured_relations(&self) -> BTreeMap<u32, bool> {
        let mut secured = BTreeMap::new();
        for (relation, node) in self.relation_nodes() {
            if let Some(conditions) = node.children.get("securityQuals") {
                *secured.entry(relation).or_default() |= conditions.iter().any(|place| self.nodes[*place].is_false());
            }
        }
        secured
    }

    /// Returns each mention of a relation, with the names that it has for the columns, from the first column on.
    pub(in crate::postgres) fn column_names(&self) -> impl Iterator<Item = (u32, &[String])> {
        self.relation_nodes().filter_map(|(relation, node)| {
            let alias = &self.nodes[*node.children.get("eref")?.first()?];
            Some((relation, &alias.strings[..]))
        })
    }

    fn relation_nodes(&self) -> impl Iterator<Item = (u32, &TreeNode)> {
        self.nodes.iter().filter_map(|node| Some((node.number("relid").filter(|id| *id != 0)?, node)))
    }
}

fn ids_in<'tree>(nodes: impl Iterator<Item = &'tree TreeNode>, fields: &[&str]) -> BTreeSet<u32> {
    let ids = nodes.flat_map(|node| fields.iter().filter_map(|field| node.number(field)));
    ids.filter(|id| *id != 0).collect()
}

fn unescape(name: &str) -> String {
    let mut chars = name.chars();
    let unescaped =
        std::iter::from_fn(|| chars.next().and_then(|char| if char == '\\' { chars.next() } else { Some(char) }));
    // The server wraps its lines at any space.
    String::from_iter(unescaped).replace('\n', " ")
}

/// Leaves out the values of the [`COLUMN_LISTS`], each of which is one token or a pair of brackets.
fn without_column_lists<'text>(mut tokens: impl Iterator<Item = &'text str>) -> impl Iterator<Item = &'text str> {
    std::iter::from_fn(move || {
        let token = tokens.next()?;
        let mut depth = 0_usize;
        while COLUMN_LISTS.contains(&token) {
            match tokens.next()? {
                "{" | "(" => depth += 1,
                "}" | ")" => depth = depth.saturating_sub(1),
                _ => {}
            }
            if depth == 0 {
                break;
            }
        }
        Some(token)
    })
}

/// Splits at spaces and brackets, unless a backslash makes them part of a name.
fn tokenize(mut rest: &str) -> impl Iterator<Item = &str> {
    const BRACKETS: [char; 4] = ['{', '}', '(', ')'];
    std::iter::from_fn(move || {
        rest = rest.trim_ascii_start();
        let mut is_escaped = false;
        let end = rest.find(|char: char| {
            let ends = !is_escaped && (char.is_ascii_whitespace() || BRACKETS.contains(&char));
            is_escaped = !is_escaped && char == '\\';
            ends
        });
        let token;
        (token, rest) = rest.split_at_checked(end.unwrap_or(rest.len()).max(1))?;
        Some(token)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_belong_to_their_own_node_whatever_the_names_contain() {
        let tree = QueryTree::parse(
            r#"({QUERY :rtable ({RANGETBLENTRY :eref {ALIAS :aliasname a\ \}\ :relid\ 9 :colnames ("x\{" "y\\")} :relid
            16400 :selectedCols (b 8 10)} {RANGETBLENTRY :relid 0}) :perminfos ({RTEPERMISSIONINFO :relid 16400
            :selectedCols (b 7)}) :quals {OPEXPR :args ({FUNCEXPR :funcid 870}) :opfuncid 67 :inputcollid 100}})"#,
        );
        assert_eq!(tree.relations(), [16_400].into());
        assert_eq!(tree.selected_columns(), [(16_400, [0, 1, 3].into())].into());
        assert_eq!(Vec::from_iter(tree.column_names()), [(16_400, &["x{".to_owned(), "y\\".to_owned()][..])]);
        assert_eq!(tree.functions(&BTreeSet::new()), [67, 870].into());
        assert_eq!(tree.collations(), [100].into());
    }
}

//! What an application has to do itself in order to cache the shop in Redis.

use redis::{AsyncTypedCommands, aio::MultiplexedConnection};

use super::systems::{Database, PAGES, Write};

pub(crate) async fn get(redis: &mut MultiplexedConnection, database: &Database, view: &str, key: &[i32]) -> String {
    let name = format!("{view}:{key:?}");
    if let Some(page) = redis.get(&name).await.unwrap() {
        return page;
    }
    let page = database.load(view, key).await;
    redis.set_ex(&name, &page, 3_600).await.unwrap();
    page
}

pub(crate) async fn write(redis: &mut MultiplexedConnection, database: &Database, product: i32, write: Write) {
    let categories = database.write(product, write).await;
    let lists =
        categories.iter().flat_map(|category| (0..PAGES).map(move |page| format!("list:{:?}", [*category, page])));
    if write != Write::View {
        redis.del(Vec::from_iter(lists.chain([format!("product:{:?}", [product])]))).await.unwrap();
    }
}

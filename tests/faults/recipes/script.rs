use leasehold::{Client, Result, redis};

fn sell_one(client: &Client) -> Result<bool> {
    let script = "if tonumber(redis.call('GET', KEYS[1]) or 0) < 1 then return 0 end
                  redis.call('DECR', KEYS[1])
                  return 1";
    let (is_sold,) = client.query(redis::pipe().cmd("EVAL").arg(script).arg(1).arg("tea"))?;
    Ok(is_sold)
}
